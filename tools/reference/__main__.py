"""`make reference`: rewrite the generated files of docs/reference and deploy/."""

from tools.reference import conditions, manifests
from tools.reference.pages import GENERATED_FILES, generated

for page in GENERATED_FILES:
    page.write_text(generated(page))
conditions.ALERTS.write_text(conditions.alerts())
for name in manifests.FILES:
    (manifests.FOLDER / name).write_text(manifests.generated(name))
