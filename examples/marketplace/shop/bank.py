"""Stands in for a bank that pays each reference once, however often it is asked. It writes a file for each."""

import json
import os

from django.conf import settings


def pay(reference, seller_id, amount):
    settings.BANK_FOLDER.mkdir(exist_ok=True)
    draft = settings.BANK_FOLDER / f"{os.getpid()}.new"
    draft.write_text(json.dumps({"reference": reference, "seller": seller_id, "amount": amount}))
    draft.replace(settings.BANK_FOLDER / f"{reference}.json")
