from tests.payments import back_office

office = back_office.office
