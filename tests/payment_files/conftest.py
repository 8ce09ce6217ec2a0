from tests.payment_files import back_office

office = back_office.office
