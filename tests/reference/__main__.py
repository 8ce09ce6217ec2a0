"""`make reference`: rewrite the generated pages of docs/reference."""

from tests.reference import conditions
from tests.reference.pages import GENERATORS, generated

for page in GENERATORS:
    page.write_text(generated(page))
conditions.ALERTS.write_text(conditions.alerts())
