"""SQL and the export show value dates, forced debits and holds that go on, beside segments that know none of them."""

from datetime import date

import duckdb
import pytest

from raftpay import Account, BalancesQuery, Transfer
from raftpay import TransferFlag as F
from raftpay.analytics.export_tables import ExportLayout, day_files
from raftpay.analytics.sql import run_sql
from raftpay.core.history.archive import Archive
from raftpay.core.history.chain_reader import ChainReader
from raftpay.core.history.queries import SealedFiles
from raftpay.core.storage.disk import RealDisk
from raftpay.model import AccountsQuery
from tests.analytics.ledgers import balances_of, by_duckdb
from tests.core.history.histories import STORE, run
from tests.core.ledger.business_days import DAY, Pair
from tests.docs.manual import block

pytestmark = pytest.mark.usefixtures("outside_programs")

HOLDS = ["done", "expired", "open", "plain", "voided"]
JANUARY = date(2026, 1, 31)


@pytest.fixture(scope="module")
def sealed(tmp_path_factory):
    """A ledger, and the folder with all its rows in three segments."""
    archive = Archive.open(RealDisk(folder := tmp_path_factory.mktemp("cards")), "pay-1", STORE)
    files = SealedFiles(archive)
    files.seal = lambda rows: run(archive.seal(rows))
    pair = Pair(files)
    pair.send(Account("ann", "EUR"), Account("shop", "EUR"))
    placed = [Transfer(id_, "ann", "shop", 100, flags=F.PENDING, timeout_s=60 * (id_ == "expired")) for id_ in HOLDS]
    changed = [
        Transfer("more", "", "", 150, flags=F.ADJUST, target_id="open", timeout_s=10**8),
        *(
            Transfer(f"{id_}-1", "", "", 30, flags=F.POST_PENDING | F.KEEP_REST, target_id=id_)
            for id_ in HOLDS
            if id_ != "plain"
        ),
    ]
    ended = [
        Transfer("tip", "", "", 80, flags=F.POST_PENDING | F.FORCED, target_id="done", value_date=JANUARY),
        Transfer("void", "", "", None, flags=F.VOID_PENDING, target_id="voided"),
        Transfer("refund", "", "", 5, flags=F.REVERSAL, target_id="tip"),
    ]
    for events, after in ((placed, 1), (changed, 1), (ended, 30 * DAY)):
        others = (Transfer(f"{events[0].id}:{n}", "shop", "ann", 1) for n in range(16))
        assert set(pair.send(*events, *others, after=after)) == {"created"}
    yield pair, folder
    archive.close()


def test_the_views_agree_with_lookups(sealed):
    pair, folder = sealed

    def rows(query):
        return list(run_sql(folder, ChainReader(RealDisk(folder), STORE).manifests("pay-1"), query).rows)

    assert rows("SELECT id, status, amount, captured, remaining, expires_at FROM holds ORDER BY id") == [
        (one.id, one.pending_status, one.amount, one.captured, one.remaining, one.expires_at or None)
        for one in pair.ledger.lookup_transfers(HOLDS)
    ]
    assert rows("SELECT last_amount FROM holds ORDER BY id") == [
        (one.last_amount,) for one in pair.ledger.lookup_transfers(HOLDS)
    ]
    assert rows("SELECT id, hold_total FROM hold_steps WHERE hold_id = 'open' AND NOT is_successor ORDER BY row") == [
        ("open", 100),
        ("more", 150),
        ("open-1", None),
    ]
    assert rows("SELECT DISTINCT transfer_id, value_date::TEXT FROM postings WHERE is_forced") == [
        ("tip", "2026-01-31")
    ]
    assert rows("FROM period") == [(None, 0)]
    assert rows("SELECT debits_pending, debits_posted FROM accounts WHERE id = 'ann'") == [(220, 200)]


@pytest.mark.parametrize("version", [1, 2])
def test_an_export_has_one_schema_and_the_guides_queries_agree_with_the_ledger(version, sealed, tmp_path):
    (pair, folder), everything = sealed, range(1000)
    chain_reader = ChainReader(RealDisk(folder), STORE)
    for manifest in chain_reader.manifests("pay-1"):
        segment, layout = chain_reader.segment(manifest), ExportLayout(version, internal=True)
        for file in day_files(segment, ["ann", "shop"], ["EUR"] * 2, rows=everything, accounts=range(0), layout=layout):
            (day := tmp_path / file.table / f"day={file.day}").mkdir(parents=True, exist_ok=True)
            (day / f"{manifest.number}.parquet").write_bytes(file.data)

    assert by_duckdb(tmp_path) == balances_of(pair.ledger.list_accounts(AccountsQuery()).items)
    with duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 1}) as engine:
        engine.execute(block("export-duckdb", ("'history/", f"'{tmp_path}/")))
        described = "SELECT name, type, repetition_type, converted_type FROM parquet_schema(?)"
        (schema,) = {(*engine.execute(described, [str(one)]).fetchall(),) for one in tmp_path.glob("transfers/*/*")}
        assert schema[-1][0] == {1: "credit_credits_posted", 2: "expires_at"}[version]
        holds = [(one.id, one.captured, one.remaining) for one in pair.ledger.lookup_transfers(HOLDS)]
        assert sorted(engine.execute(block("export-holds")).fetchall()) == holds
        if version > 1:
            lines = pair.lines(BalancesQuery(depth=1, value_date=JANUARY))
            found = engine.execute(block("export-by-value-date")).fetchall()
            assert sorted(found) == [(line.currency, line.group, line.balance) for line in lines]
