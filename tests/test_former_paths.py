"""The import paths of earlier releases still offer the names that they offered then."""

from importlib import import_module
from operator import attrgetter

import pytest

from raftpay import payment_files, payments
from raftpay.former_paths import FORMER_PATHS

OFFERED = {
    "raftpay.gateway.views": (
        "Item Sum Decimals Timestamp By names_of PageOf BalanceView AccountView TransferView TransactionView ChangeView"
    ),
    "raftpay.operations": ("Role LedgerClock NodeStatus"),
    "raftpay.ops.drills.standards": ("answers"),
    "raftpay.ops.local": ("CONFIG_NAME LocalCluster NodeState"),
    "raftpay.ops.pay": ("Acknowledgement CurrencyTotal Noun PayOptions PayRun Rejection Summary check_file pay_file"),
    "raftpay.ops.ports": ("LOOPBACK fixed_ports free_pairs free_ports"),
    "raftpay.ops.statement": (
        "PAGE_TRANSFERS Books Line lines_of Reading Statement AsyncStatement camt053 camt_entries camt_head posted"
    ),
    "raftpay.payments.decimals": ("DECIMALS_MAX to_minor to_decimal"),
    "raftpay.payments.json_lines": ("line_of event_in"),
    "raftpay.payments.money": (
        "TEXT_LENGTH_MAX EXPONENT_MAX EXPONENTS AmountError exponent_of check_listed parse format"
    ),
    "raftpay.payments.written": ("MARKS Written split currencies_of currency_code plain is_grouped both_ways"),
}


@pytest.mark.parametrize("path", FORMER_PATHS)
def test_a_former_path_offers_its_names(path):
    module = import_module(path)

    assert [name for name in OFFERED[path].split() if not hasattr(module, name)] == []


def test_a_former_path_gives_the_same_objects_as_the_present_one():
    assert import_module("raftpay.ops.pay").PayOptions is import_module("raftpay.payment_files.legacy_api").PayOptions


def test_the_former_name_of_payment_files_offers_the_same_objects():
    assert payments.__all__ == payment_files.__all__
    assert all(getattr(payments, name) is getattr(payment_files, name) for name in payments.__all__)
    assert import_module("raftpay.payments.run") is import_module("raftpay.payment_files.run")


@pytest.mark.parametrize("name", ["formats.source", "iso20022.camt"])
def test_a_module_in_a_subpackage_of_payments_is_not_loaded_a_second_time(name):
    present = import_module(f"raftpay.payment_files.{name}")

    assert import_module(f"raftpay.payments.{name}") is present
    assert attrgetter(name)(payments) is present
    assert attrgetter(name)(payment_files) is present


def test_a_subpackage_of_payments_offers_the_same_objects():
    former = import_module("raftpay.payments.iso20022")

    assert former.pay_message is import_module("raftpay.payment_files.iso20022").pay_message


@pytest.mark.parametrize(("package", "name"), [("formats", "source_of"), ("iso20022", "pay_message")])
def test_a_star_import_from_a_subpackage_of_payments_gives_its_names(package, name):
    imported = {}
    exec(f"from raftpay.payments.{package} import *", imported)

    assert imported[name] is getattr(import_module(f"raftpay.payment_files.{package}"), name)


def test_a_path_that_was_never_public_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        import_module("raftpay.ops.probe")
