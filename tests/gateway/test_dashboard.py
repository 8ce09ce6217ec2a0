"""The dashboard in Firefox, in front of one `raftpay up`."""

import asyncio
import contextlib
import os
import re
import shutil
import signal
import subprocess
from datetime import UTC, datetime, timedelta
from urllib.parse import quote, urlencode

import pytest
from selenium.webdriver import ActionChains, Keys
from selenium.webdriver.common.by import By

from bench.traffic.proxies import proxy
from raftpay import Account, AccountFlag, AsyncClient, Client, OperatorAction
from raftpay.config import render_local
from raftpay.gateway import server
from raftpay.gateway.gateway import GatewayOptions
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import free_pairs, free_ports
from raftpay.model.protocol import Operations, RelayRequest, Role, SteerRelayRequest
from raftpay.model.protocol.relays import RelayProgress, RelayReport
from raftpay.testing import GatewayServer
from raftpay_lab.drills import dashboard_routes
from tests.campaigns.systemd import debian
from tests.conftest import QUICK, own_cluster
from tests.gateway.browser import Browser, raftpay_up
from tests.gateway.card_business import fill
from tests.gateway.web import certify, in_process, in_thread
from tests.harness.unbalanced_cluster import with_money_from_nowhere
from tests.recovery.failover.commands import raftpay

cluster = own_cluster

pytestmark = pytest.mark.usefixtures("outside_programs")


HOSTILE = '<img src=x onerror="throw 1"><script>throw 2</script>'
HOSTILE_ID = "<b>x</b>/#?&%41"
KILL = {"node": "leader", "action": "kill"}


@pytest.fixture(scope="module")
def downloads(tmp_path_factory):
    return tmp_path_factory.mktemp("downloads")


def saving_to(folder):
    saving = {"folderList": 2, "dir": str(folder), "alwaysOpenPanel": False}
    return {f"browser.download.{name}": value for name, value in saving.items()}


@pytest.fixture(scope="module")
def browser(tmp_path_factory, downloads):
    with Browser(tmp_path_factory.mktemp("browser"), **saving_to(downloads)) as firefox:
        firefox.resize(1240, 900)
        yield firefox


@pytest.fixture
def page(browser):
    browser.errors.clear()
    yield browser
    assert browser.errors == []


@pytest.fixture(scope="module")
def clusters():
    with contextlib.ExitStack() as stack:
        yield stack, []


@pytest.fixture
def up(clusters, page, tmp_path_factory):
    """The gateway and the process of `raftpay up`, shown in the page. It is shared until a test ends it."""
    stack, started = clusters
    if not started or started[-1][1].poll() is not None:
        web, process = stack.enter_context(raftpay_up(tmp_path_factory.mktemp("up") / "data"))
        for name in ("bank", "ann", quote(HOSTILE_ID, safe="")):
            web.make(f"/v1/accounts/{name}", currency="EUR", reference=HOSTILE, metadata={"<i>": HOSTILE})
        assert web.pay("big", "bank", "ann", 2**53 + 1, metadata={"order": "1001"}).status == 201
        assert web.pay("small", "ann", HOSTILE_ID, 5, reference=HOSTILE, metadata={"<i>": HOSTILE}).status == 201
        started.append((web, process))
    page.get(started[-1][0].url)
    page.leader()
    return started[-1]


def press(page, *keys):
    ActionChains(page).send_keys(*keys).perform()


def tab_to(page, selector):
    for _ in range(40):
        press(page, Keys.TAB)
        if page.execute_script("return document.activeElement.matches(arguments[0])", selector):
            return
    pytest.fail(f"the keyboard does not reach {selector}")


def ledger(page, **asked):
    """The rows that the page shows for this address."""
    visit = "history.pushState(null, '', arguments[0]); dispatchEvent(new HashChangeEvent('hashchange'))"
    page.execute_script(visit, f"#{urlencode(asked)}")
    page.wait(lambda: page.texts("#ledger-title bdi") == list(asked.values())[:1])
    return rows_of(page)


def rows_of(page):
    page.wait_for_text("#ledger-time", "as of")
    rows = "[...document.querySelectorAll('#ledger tbody tr')]"
    return page.execute_script(f"return {rows}.map((row) => [...row.cells].map((cell) => cell.textContent))")


def fill_in(page, **values):
    for name, value in values.items():
        page.execute_script("arguments[0].value = arguments[1]", page.one(f'.filters [name="{name}"]'), value)


def figures_of(page):
    return dict(zip(page.texts("#ledger dt"), page.texts("#ledger dd"), strict=True))


def saved(page, folder, pattern):
    """Presses the first download button, and takes the file that arrives out of the folder."""
    page.one("#ledger .download").click()
    (file,) = page.wait(lambda: [file for file in folder.glob(pattern) if file.stat().st_size])
    lines = file.read_text().splitlines()
    file.unlink()
    return lines


@contextlib.contextmanager
def on_a_phone(page):
    page.resize(360, 700)
    try:
        yield
    finally:
        page.resize(1240, 900)


def overflowing(page, selector):
    """The texts of the elements whose content is wider than they are."""
    found = "[...document.querySelectorAll(arguments[0])].filter((one) => one.scrollWidth > one.clientWidth)"
    return page.execute_script(f"return {found}.map((one) => one.textContent.slice(0, 80))", selector)


def test_a_statement_is_opened_by_keyboard_and_has_exact_amounts(up, page):
    tab_to(page, "#search input")
    press(page, "an", Keys.ENTER)
    page.wait_for_text("#ledger h3", "Accounts that begin")
    tab_to(page, "#ledger a")
    press(page, Keys.ENTER)

    page.wait_for_text("#ledger-title", "Statement of ann")
    assert [row[-2:] for row in ledger(page, account="ann")] == [
        ["-0.05", "90,071,992,547,409.88"],
        ["+90,071,992,547,409.93", "90,071,992,547,409.93"],
    ]
    page.wait_for_text("#totals tr", "EUR390,071,992,547,409.98")


def test_the_lag_and_the_error_of_a_relay_are_shown(up, page):
    async def ask(*request):
        async with AsyncClient([node["address"] for node in up[0].get("/v1/cluster")["nodes"]]) as client:
            await client._ask(*request)

    report = RelayReport("webhook.shop", "ab", "host/1", RelayProgress("start", error=HOSTILE), is_leaving=True)
    asyncio.run(ask(Operations.report_relay, RelayRequest(report)))

    page.wait(lambda: page.texts("#endpoints td")[-2:] == ["host", HOSTILE])
    assert int(page.texts("#endpoints td")[2].replace(",", "")) >= 5
    asyncio.run(ask(Operations.steer_relay, SteerRelayRequest("forget", "shop")))


def test_the_search_finds_ids_references_and_metadata(up, page):
    assert [row[1] for row in ledger(page, search="small")] == ["small"]
    assert [row[1] for row in ledger(page, search="order=1001")] == ["big"]
    assert [row[1] for row in ledger(page, search=HOSTILE)] == ["open", "open", "open", "small"]
    assert ledger(page, search="nobody") == []
    assert page.texts("#ledger-body p")[0].startswith("Nothing found")
    assert page.texts("#ledger-body p")[1].startswith("A declined payment is found only by its id")
    assert "The program that sent it has the id" in page.texts("#ledger-body p")[2]


def test_hostile_text_stays_text(up, page):
    ledger(page, search="<b>")
    page.one("#ledger a").click()
    page.wait_for_text("#ledger-title", f"Statement of {HOSTILE_ID}")

    assert [row[3] for row in ledger(page, account=HOSTILE_ID)] == [f"{HOSTILE}<i>={HOSTILE}"]
    assert page.texts("#ledger :is(img, script, b, i)") == []


def test_a_phone_need_not_scroll_sideways(up, page):
    ledger(page, account="ann")

    with on_a_phone(page):
        assert (overflowing(page, "html"), page.execute_script("return innerWidth")) == ([], 360)
        page.get(f"{up[0].url}/docs")
        page.one("nav a")
        assert overflowing(page, "html") == []


def test_neither_large_text_nor_large_sums_hide_a_figure(up, page):
    page.wait_for_text("#totals tr", "EUR")
    page.execute_script("""
        const totals = document.querySelector("#totals").cloneNode(true);
        document.querySelector("#totals").after(totals);
        for (const cell of [...totals.querySelectorAll("td")].slice(2, 5)) cell.textContent = "184,467,".repeat(5);
    """)
    assert overflowing(page, "#totals") == []

    with on_a_phone(page):
        page.execute_script("document.documentElement.style.fontSize = '200%'")
        page.execute_script("document.querySelector('#tester dt').style.fontSize = '200%'")
        assert overflowing(page, "#tester .figures > div") == []


def test_a_phone_keeps_a_large_balance_on_one_line_and_shows_no_empty_cell(up, page):
    ledger(page, account="ann")
    page.resize(360, 700)
    lines, empty_heights = page.execute_script("""
        const balance = document.querySelector("#ledger .figures dd");
        balance.textContent = "90,071,992,547,409.93";
        const range = document.createRange();
        range.selectNodeContents(balance);
        const empty = [...document.querySelectorAll("#ledger td")].filter((cell) => !cell.textContent);
        return [range.getClientRects().length, empty.map((cell) => cell.offsetHeight)];
    """)
    page.resize(1240, 900)

    assert (lines, set(empty_heights)) == (1, {0})
    page.wait_for_text("#ledger-time", "UTC")


def test_the_faults_of_each_node_are_in_one_menu(up, page):
    def shown_buttons():
        return [one for one in page.find_elements(By.CSS_SELECTOR, "#node-list button") if one.is_displayed()]

    page.one('[data-node="n3"] .faults summary')
    assert shown_buttons() == []

    tab_to(page, '[data-node="n1"] .faults summary')
    press(page, Keys.ENTER)

    assert [button.get_attribute("aria-label")[-2:] for button in shown_buttons()] == ["n1"] * 10


def test_the_nodes_are_grouped_by_zone(page, tmp_path):
    zones = {"n1": "paris", "n2": "lille", "n3": "paris"}

    with LocalCluster(tmp_path, zones=zones) as cluster, in_thread(GatewayOptions(cluster.addresses)) as web:
        page.get(web.url)
        page.leader()
        assert page.texts("#node-list h3, #node-list b") == ["paris", "n1", "n3", "lille", "n2"]
        assert page.texts("#ring .name") == ["n1", "n3", "n2"]
        assert page.texts("#ring .zone") == ["paris", "paris", "lille"]
        assert "colour-2" in page.one('[data-node="n3"]').get_attribute("class")

        cluster.kill("n2")

        page.wait_for_text("#node-list .zone.down", "0 of 1 up")
        page.get("about:blank")


def test_a_foreign_page_cannot_press_the_buttons(up):
    web, _ = up

    assert web("POST", "/v1/tester/node", KILL, Origin="http://shop.example").status == 403
    assert web("POST", "/v1/tester/node", KILL, Content_Type="text/plain").status == 415
    assert web("POST", "/v1/tester/node", {"node": "n9", "action": "disk"}).status == 422
    assert web.get("/v1/tester")["deeds"] == []


def test_the_leader_can_be_slowed_without_its_name(up):
    web, _ = up

    assert web("POST", "/v1/tester/node", {"node": "leader", "action": "disk"}).status == 200

    name, deed = web.get("/v1/tester")["deeds"][-1]["label"].split()
    assert deed == "slowed"
    assert web("POST", "/v1/tester/node", {"node": name, "action": "cure"}).status == 200


def test_a_partition_and_a_lost_disk_are_seen_in_the_timeline(up, page):
    old = page.leader()
    page.one("#cut-leader").click()
    page.wait_for_text("#node-list .quiet", "cannot reach")
    assert page.one("#verdict").get_attribute("data-tone") != "good"
    page.wait_for_text("#sentence", f"{old} is cut off, and {page.leader(other_than=old)} leads.")
    page.wait_for_text('#events [data-kind="steps_down"]', "no majority answers")
    assert len(page.texts("#ring .blocked")) == 2

    page.one("#heal").click()
    page.wait(lambda: not page.texts("#ring .blocked"))
    page.order("n1", "wipe")
    page.wait_for_text('#events [data-kind="action"]', "n1 wiped")
    page.order("n2", "wipe")
    page.wait_for_text('[data-node="n2"] [role="alert"]', "n2 was not wiped")
    assert "force" not in page.texts('[data-node="n2"] [role="alert"]')[0]

    page.order("n1", "start")
    page.wait_for_text("#rate .deed", "n1 started")
    page.wait(lambda: page.texts("#node-list .role").count("follower") == 2)
    page.wait_for_text("#events tr", "has caught up")
    page.wait(lambda: page.texts('[data-node="n2"] [role="alert"]') == [""])


def test_the_error_of_a_slow_start_goes_once_the_node_answers(up, page):
    page.order("n3", "kill")
    page.execute_script("""
        const real = fetch;
        window.fetch = async (path, options) => {
            const reply = await real(path, options);
            return options.method === "POST" ? Response.json({detail: "n3 does not answer"}, {status: 500}) : reply;
        };
    """)
    page.order("n3", "start")

    page.wait_for_text('[data-node="n3"] [role="alert"]', "n3 does not answer")
    page.wait(lambda: page.texts('[data-node="n3"] [role="alert"]') == [""])
    assert page.texts('[data-node="n3"] .role')[0] in ("follower", "leader")


def test_nobody_is_told_to_start_a_node_that_is_starting(up, page):
    advice = page.execute_async_script("""
        const finding = {condition: "node_down", node: "n1", advice: "sudo systemctl start raftpay"};
        const testing = {nodes: [{name: "n1", state: "running"}]};
        import(new URL("tester.js", location)).then(({adviceOf}) => arguments[0](adviceOf(finding, testing)));
    """)

    assert "still starting" in advice


def test_a_failover_is_seen_and_the_page_says_when_the_cluster_has_ended(up, page):
    web, process = up
    page.one("#load").click()
    page.wait(lambda: page.number("#checked"))

    killed = page.leader()
    page.one("#kill-leader").click()
    page.wait_for_text(f'[data-node="{killed}"] .role', "killed")
    page.wait_for_text("#rate-legend", f"{page.leader(other_than=killed)} led")
    page.wait_for_text("#rate text.deed", f"{killed} killed")
    page.wait_for_text("#sentence", f"needs attention: {killed} is down")
    assert page.one(f'[data-node="{killed}"] [data-action="start"]').is_displayed()
    page.order(killed, "start")
    page.wait_for_text(f'[data-node="{killed}"] .quiet', "lag")

    paused = page.leader()
    page.order(paused, "pause")
    page.wait_for_text(f'[data-node="{paused}"] .role', "paused")
    page.leader(other_than=paused)
    page.wait_for_text("#findings", f"Resume {paused}, which is paused.")
    paid = page.number("#acknowledged")
    page.order(paused, "disk")
    page.wait_for_text(f'[data-node="{paused}"] .quiet', "fsync")
    page.order(paused, "cure")
    page.order(paused, "resume")

    page.wait(lambda: page.number("#checked") > paid)
    assert (page.number("#lost"), page.number("#doubled")) == (0, 0)

    # A payment that no payer made counts as one too many.
    debit, credit = (one["id"] for one in web.get("/v1/accounts?prefix=load-&limit=2")["items"])
    page.wait(lambda: web.pay("again", debit, credit, 1).status in (200, 201))
    page.wait(lambda: page.number("#doubled") == 1)
    page.wait_for_text('[data-tone="loss"] #sentence', "0 lost, 1 doubled")

    for node in ("n1", "n2", "n3"):
        page.order(node, "kill")
    page.wait_for_text("#sentence", "The cluster does not answer")
    waited_s = web.get("/v1/tester")["load"]["wait_max_s"]
    page.wait(lambda: web.get("/v1/tester")["load"]["wait_max_s"] > waited_s)
    page.order("n1", "start")
    page.wait_for_text("#sentence", "Payments have stopped")
    page.one('#tabs [href="#holds"]').click()
    page.wait(lambda: page.one("#advice").text.startswith("Start n2. Start n3."))

    process.send_signal(signal.SIGTERM)
    assert process.wait(90) == 0
    page.wait_for_text("#sentence", "The gateway does not answer")
    assert page.texts("#node-list .role") == ["unknown"] * 3


def test_a_cluster_with_tls_asks_for_a_token_and_has_no_buttons(page, secure_cluster):
    certificate = secure_cluster.config.certificate
    with Client(secure_cluster.addresses, certificate=certificate) as admin:
        token = admin.add_access("watcher", Role.MONITOR)
        with in_thread(
            GatewayOptions(secure_cluster.addresses, server.nodes_ca_of(certificate), prefix="/ledger")
        ) as web:
            page.get(f"{web.url}/ledger")
            page.one("#sign-in input").send_keys("watcher.wrong", Keys.ENTER)
            page.wait_for_text("#sign-in-error", "refused")
            press(page, token, Keys.ENTER)

            page.leader()
            page.wait_for_text("#totals", "Your token may not see")
            assert page.texts("#tester:not([hidden]), .faults:not([hidden])") == []
            assert page.execute_script("return [document.cookie, localStorage.length]") == ["", 0]
            fetched = page.execute_script("return performance.getEntriesByType('resource').map(one => one.name)")
            assert {url.split("/")[3] for url in fetched} == {"ledger"}

            admin.remove_access("watcher")
            page.wait_for_text("#sign-in-error", "refused")
            assert page.texts("#node-list li") == []
    assert dashboard_routes.DashboardTester(secure_cluster).routes() == []


@pytest.fixture(params=["conda-forge", "Debian"])
def any_firefox(request, downloads, tmp_path_factory):
    if request.param == "conda-forge":
        yield request.getfixturevalue("page")
        return
    if not shutil.which("firefox-esr") and (reason := debian.obstacle()):
        pytest.skip(f"installing Debian's Firefox {reason}")
    debian.install({"firefox-esr": "firefox-esr"})
    home = tmp_path_factory.mktemp("debian")
    with Browser(home, program=shutil.which("firefox-esr"), **saving_to(downloads)) as firefox:
        yield firefox
        assert firefox.errors == []


def test_behind_nginx_with_https_and_a_prefix_the_first_request_works_and_the_dashboard_shows_it(
    any_firefox, secure_cluster, admin, downloads, tmp_path
):
    page, ports, token = any_firefox, free_ports(2), admin.add_access(f"shop-{os.urandom(4).hex()}", Role.PAYER)
    certify(tmp_path)
    options = [f"--address={address}" for address in secure_cluster.addresses]
    options += ["--certificate", secure_cluster.config.certificate, "--path-prefix=/ledger"]
    options += ["--trusted-proxy=127.0.0.1", "--tls-cert", tmp_path / "crt", "--tls-key", tmp_path / "key"]
    with in_process(ports[0], *options), proxy("nginx", tmp_path, (ports[0],) * 2) as port:
        page.get(f"https://127.0.0.1:{port}/ledger")
        page.one('[href="docs"]').click()
        environment = {"PATH": os.environ["PATH"], "TOKEN": token, "CURL_CA_BUNDLE": tmp_path / "crt"}
        commands = page.one("#first-request pre").text
        replies = subprocess.run(["sh", "-ec", commands], env=environment, capture_output=True, text=True, timeout=60)
        assert '"balance":"1234"' in replies.stdout.splitlines()[-1], replies

        page.one('main [href="./"]').click()
        page.one("#sign-in input").send_keys(token, Keys.ENTER)
        page.leader()
        assert [row[1] for row in ledger(page, account="example:ann")] == ["example-1"]
        assert [line.split(",")[1] for line in saved(page, downloads, "Statement*.csv")] == ["id", "example-1"]
        assert [row[0] for row in ledger(page, balances="example:")] == ["example:ann", "example:bank", "Total"]
        page.get("about:blank")


def test_a_plain_gateway_is_not_green_while_the_old_leader_is_cut_off(page, tmp_path):
    with LocalCluster(tmp_path, settings=QUICK) as cluster, in_thread(GatewayOptions(cluster.addresses)) as web:
        page.get(web.url)
        cluster.cut(old := page.leader())
        page.leader(other_than=old)

        assert page.one("#verdict").get_attribute("data-tone") != "good"
        page.get("about:blank")


def test_an_error_goes_when_its_outage_ends(page, tmp_path):
    (port,) = free_ports(1)
    with LocalCluster(tmp_path, settings=QUICK) as cluster:
        options = [*(f"--address={address}" for address in cluster.addresses), "--deadline=2"]
        with in_process(port, *options):
            page.get(f"http://127.0.0.1:{port}/#balances")
            page.wait_for_text("#ledger-body p", "There are no accounts yet")
            with Client(cluster.addresses, deadline_s=60) as client:
                client.create_account(Account("ann", "EUR")).raise_for_refusal()
            cluster.kill("n1")
            cluster.kill("n2")
            ledger(page, account="ann")
            assert page.texts("#ledger-body p") == ["The cluster cannot answer at the moment."]

            cluster.start_node("n1")
            page.wait_for_text("#ledger-body p", "No money has moved yet")

        page.wait_for_text("#sentence", "The gateway does not answer")
        page.one("#ledger .download").click()
        page.wait_for_text("#ledger .action .bad", "The gateway does not answer")
        with in_process(port, *options):
            page.wait(lambda: not any(page.texts("#ledger .action .bad")))
            page.get("about:blank")


def test_a_ledger_that_does_not_balance_is_not_called_healthy(page, tmp_path):
    def look(config):
        with in_thread(GatewayOptions(config.client_addresses)) as web:
            page.get(web.url)
            page.wait_for_text("#totals .bad", "NO")
            page.wait_for_text("#sentence", "The ledger does not balance")
            assert page.one("#verdict").get_attribute("data-tone") == "loss"

    with_money_from_nowhere(tmp_path, look)


def test_a_plain_gateway_has_no_buttons_and_says_that_its_cluster_does_not_answer(page):
    with in_thread(GatewayOptions([f"127.0.0.1:{free_ports(1)[0]}"])) as web:
        page.get(web.url)

        page.wait_for_text("#sentence", "The cluster does not answer")
        assert page.texts("#tester:not([hidden])") == []
        assert web("POST", "/v1/tester/node", KILL).status == 404

        page.get(f"{web.url}/docs")
        page.wait_for_text("h3", "GET /v1/activity")
        page.wait_for_text("#KnownCode", "exceeds_credits")
        assert {"pattern ^[!-~]{1,64}$", "at most 1000", 'default "utc"'} <= set(page.texts("small"))
        assert not re.search(r"undefined|\[object", page.texts("main")[0])


def test_an_empty_ledger_shows_the_accounts_of_a_load_and_then_its_result(page, tmp_path):
    with raftpay_up(tmp_path / "data") as (web, _):
        page.get(web.url)
        page.wait_for_text("#ledger-body p", "There are no accounts yet")
        assert page.number("#accounts") == 0

        page.one("#load").click()
        page.wait(lambda: page.number("#accounts"))
        assert "no accounts" not in "".join(page.texts("#totals, #ledger-body"))
        page.wait(lambda: page.number("#checked"))
        page.one("#load").click()

        page.wait_for_text("#load-note", "payments checked, none was lost or doubled.")
        page.get("about:blank")


def test_a_limited_token_sees_its_accounts_until_it_expires(page, secure_cluster, admin):
    accounts = [Account(id_, "EUR", reference="oven") for id_ in ("bakery:till", "butcher:till")]
    admin.create_accounts(accounts).raise_for_refusal()
    token = admin.add_access("bakery", Role.PAYER, accounts="bakery:")
    with in_thread(
        GatewayOptions(secure_cluster.addresses, server.nodes_ca_of(secure_cluster.config.certificate))
    ) as web:
        page.get(web.url)
        page.one("#sign-in input").send_keys(token, Keys.ENTER)
        page.leader()

        for view in ({"accounts": ""}, {"search": "oven"}, {"balances": ""}):
            assert ledger(page, **view)[0][0] == "bakery:till"
            assert "butcher" not in page.texts("#ledger-body")[0]
        assert ledger(page, search="bak")[0][0] == "bakery:till"
        assert ledger(page, search="nosuch") == []
        assert page.texts("#ledger-body p")[0].startswith("Nothing found")
        ledger(page, account="bakery:till")
        assert page.texts("#ledger-body > p")[-1] == "No money has moved yet."

        page.one("#sign-out").click()
        field = page.one("#sign-in input")
        brief = admin.add_access("brief", Role.READER, expires=datetime.now(UTC) + timedelta(seconds=5))
        field.send_keys(brief, Keys.ENTER)
        page.wait_for_text("#sign-in-error", "expired")
        assert page.texts("#node-list li, #ledger td") == []


def test_a_token_that_cannot_be_checked_is_not_let_in(page, secure_cluster):
    port, unused_port = free_ports(2)
    options = [f"--address=127.0.0.1:{unused_port}", "--certificate", secure_cluster.config.certificate, "--deadline=1"]
    with in_process(port, *options):
        page.get(f"http://127.0.0.1:{port}/")
        page.one("#sign-in input").send_keys("watcher.mistyped", Keys.ENTER)

        page.wait_for_text("#sign-in-error", "could not be checked")
        assert page.texts("main:not([hidden])") == []
        page.get("about:blank")


def test_a_spare_is_named_and_no_crown_touches_a_label(page, tmp_path):
    with LocalCluster(tmp_path, nodes=3, spares=2) as cluster, in_thread(GatewayOptions(cluster.addresses)) as web:
        page.get(web.url)
        page.leader()
        page.wait(lambda: page.texts("#node-list .role")[3:] == ["spare", "spare"])
        touched = page.execute_script("""
            const boxes = (name) => [...document.querySelectorAll(name)].map((one) => one.getBoundingClientRect());
            const touch = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
            document.querySelector("#ring .role").textContent = "follower";
            for (const crown of document.querySelectorAll(".crown")) crown.style.fill = "gold";
            return boxes(".crown").filter((crown) => boxes("#ring .role").some((role) => touch(crown, role))).length;
        """)
        assert touched == 0

        cluster.kill("n5")

        page.wait_for_text('[data-node="n5"].down .quiet', "spare")
        page.get("about:blank")


def test_a_standby_is_calm_and_its_takeover_shows_the_loss(page, tmp_path):
    target, standby = tmp_path / "target", tmp_path / "standby" / "cluster.toml"
    target.mkdir()
    standby.parent.mkdir()
    settings = f'{QUICK}[backup]\ntarget = "{target.as_uri()}"\nlease_s = 2\n'
    with LocalCluster(tmp_path / "old", nodes=1, settings=settings) as old:
        old.wait_ready()
        raftpay("backup", "now", "--config", str(old.config_path), "--to", target.as_uri())
        nodes = render_local(cluster_id=old.config.cluster_id, ports=free_pairs(1))
        standby.write_text(f'{nodes}{QUICK}[standby]\nsource = "{target.as_uri()}"\n')
        raftpay("restore", "--config", str(standby), "--from", target.as_uri())
        with LocalCluster(standby.parent) as new, in_thread(GatewayOptions(new.addresses)) as web:
            page.get(web.url)
            page.wait_for_text('[data-tone="good"] #subline', "It is a standby, and takes no payments.")

            old.kill_all()
            with Client(new.addresses, deadline_s=60) as client:
                client.take_over(accepts_loss=True)
                page.wait_for_text('[data-tone="bad"] #advice', "raftpay admit")
            raftpay("admit", "--config", str(standby), "--yes")

            page.wait_for_text('[data-tone="loss"] #advice', "raftpay reconcile")
            assert "loss of payments" in page.texts("#sentence")[0]
            page.get("about:blank")


def test_a_webhook_that_nobody_receives_is_shown_with_its_error(page, processes, tmp_path):
    with GatewayServer(tmp_path) as gateway, Client(gateway.addresses, deadline_s=60) as client:
        client.create_account(Account("ann", "EUR")).raise_for_refusal()
        gateway.send_webhooks_to(f"http://127.0.0.1:{free_ports(1)[0]}/")
        page.get(gateway.url)

        page.wait(lambda: page.texts("#endpoints .bad") and page.texts("#endpoints td")[-1])
        assert page.one("#relays-title").text == "Webhooks and NATS"
        page.get("about:blank")


# ---- support and finance


@pytest.fixture(scope="module")
def business(cluster, web):
    with Client(cluster.addresses, deadline_s=60) as client:
        fill(client)
    return web


def test_the_tree_of_balances_stays_at_one_instant(business, page, downloads):
    page.get(business.url)
    page.one('#tabs [href="#balances"]').click()
    page.one('[data-group="customers:"]')
    closed = rows_of(page)
    assert business.pay("meanwhile", "assets:bank", "customers:de:bob", 1).status == 201

    for group in ("customers:", "customers:de:"):
        page.one(f'[data-group="{group}"]').click()
    page.wait_for_text(".tree a", "bob")

    shown = {row[0]: row[-1] for row in rows_of(page)}
    assert [shown[name] for name in ("de", "ann", "bob", "Total")] == [
        "1,176.10 EUR",
        "1,216.10 EUR",
        "-40.00 EUR",
        "0.00 EUR",
    ]
    page.one('[data-group="customers:"]').click()
    assert rows_of(page) == closed
    assert any(line.startswith("customers:,EUR,3,1976.10,") for line in saved(page, downloads, "Groups*.csv"))


@pytest.mark.medium
def test_a_statement_has_a_range_and_a_download(business, page, downloads):
    page.get(business.url)
    ledger(page, account="customers:de:ann")
    fill_in(page, **{"from": "2025-11-01", "to": "2025-11-30", "by": "value"})
    before_it_is_shown = saved(page, downloads, "Statement*2025-11-01_2025-11-30.csv")
    page.one(".filters .primary").click()

    assert [(row[1], *row[-3:]) for row in rows_of(page)] == [("fee-11", "2025-11-30", "-4.90", "1,245.10")]
    assert page.texts("#ledger dd")[-3:] == ["1,250.00 EUR", "-4.90 EUR", "1,245.10 EUR"]
    assert page.texts("#ledger .badge") == ["Final"]
    assert [line.split(",")[1] for line in before_it_is_shown] == ["id", "fee-11"]
    assert saved(page, downloads, "Statement*.csv") == before_it_is_shown


def test_a_range_that_ends_before_it_begins_is_refused_in_the_words_of_the_page(business, page):
    page.get(business.url)
    ledger(page, account="customers:de:ann", **{"from": "2025-11-30", "to": "2025-11-01"})
    page.one("#ledger .download").click()

    page.wait_for_text("#ledger .action .bad", "From is after Through")
    page.wait_for_text("#ledger-body > .bad", "From is after Through")


def test_balances_are_shown_at_a_time_of_day_and_saved_as_the_fields_say(business, page, downloads):
    page.get(business.url)
    ledger(page, balances="")
    fill_in(page, balances="customers:de:ann", at="2025-10-31")
    assert saved(page, downloads, "Groups*.csv")[1].startswith("customers:de:ann,EUR,1,1250.00,")

    # The accounts were opened at 08:53:20 on this day, which is closed.
    for time, rows in (("08:53", 0), ("08:54", 2)):
        fill_in(page, at=f"2025-10-09 {time}")
        page.one(".filters .primary").click()
        assert len(rows_of(page)) == rows
    page.wait_for_text("#ledger-body > p", "All figures are of 2025-10-09 08:54")


def test_an_account_shows_only_the_limits_that_it_has(business, cluster, page):
    limited, no_surplus = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
    frozen = "nothing while it is frozen"
    cases = {
        Account("z:free", "EUR"): {"Available": "no limit"},
        Account("z:loan", "EUR", flags=no_surplus): {"Available": "no limit", "May be paid in": "0.00 EUR"},
        Account("z:frozen", "EUR"): {"Available": frozen},
        Account("z:frozen-card", "EUR", flags=limited): {"Available": frozen, "Overdraft limit": "0.00 EUR"},
    }
    with Client(cluster.addresses, deadline_s=60) as client:
        client.create_accounts(list(cases)).raise_for_refusal()
        assert all(client.operate(OperatorAction.FREEZE, id_) for id_ in ("z:frozen", "z:frozen-card"))
    page.get(business.url)

    for account, limits in cases.items():
        ledger(page, account=account.id)
        assert dict(list(figures_of(page).items())[2:-1]) == limits


def test_an_account_lists_its_expired_holds_and_what_is_held_in_its_favour(business, page):
    page.get(business.url)
    page.wait(lambda: business.get("/v1/transfers/auth-18")["pending_status"] == "expired")

    holds = {row[1]: row[4] for row in ledger(page, account="settlement:cards") if row[4].startswith("hold")}

    assert holds == {"auth-18": "hold, 9.00 captured, expired", "auth-17": "hold, 30.00 captured, 90.00 still held"}
    assert figures_of(page)["Held in its favour"] == "90.00 EUR"


def test_the_search_keeps_the_blanks_of_a_reference_and_forgives_stray_ones(business, page):
    assert business.pay("blanks", "assets:bank", "income:fees", 1, reference="Rent  May ").status == 201

    for typed, found in (("Rent  May ", "blanks"), (" Minibar ", "refund-17"), (" fee-11 ", "fee-11")):
        page.get(business.url)
        page.one("#search input").send_keys(typed, Keys.ENTER)
        assert [row[1] for row in rows_of(page)] == [found]
    ledger(page, payment="blanks")
    assert page.execute_script("return document.querySelector('#ledger .text bdi').innerText") == "Rent  May "


def test_going_back_keeps_the_rows_that_were_loaded(business, page):
    business.make("/v1/accounts/z:busy", currency="EUR")
    payment = {"debit_account": "assets:bank", "credit_account": "z:busy", "amount": "1"}
    batch = {"transfers": [payment | {"id": f"busy-{number}"} for number in range(60)]}
    assert business("POST", "/v1/batches", batch)["refused"] == 0
    page.get(business.url)
    ledger(page, account="z:busy")
    page.one("#ledger .row button").click()
    page.one('[href="#payment=busy-0"]').click()
    page.one(".story")

    page.back()

    page.wait_for_text("#ledger-title", "Statement of z:busy")
    assert (len(rows_of(page)), page.switch_to.active_element.text) == (60, "busy-0")


def test_on_a_phone_all_currencies_of_a_group_stand_at_the_right(business, page):
    page.get(business.url)
    ledger(page, balances="")

    with on_a_phone(page):
        cells = page.find_elements(By.CSS_SELECTOR, ".tree td:last-child")
        assert len({round(cell.rect["x"] + cell.rect["width"]) for cell in cells}) == 1
        assert page.texts(".tree .continued")


def test_a_closed_month_opens_with_its_final_figures(business, page):
    page.get(business.url)
    for by, badge, balance in (("", "Final", "1,245.10 EUR"), ("booking", "Not final", "0.00 EUR")):
        assert ledger(page, balances="customers:de:ann", at="2025-11-30", by=by)[-1][-1] == balance
        assert page.texts("#ledger .badge") == [badge]
        ledger(page, account="customers:de:ann", to="2025-11-30", by=by)
        assert (page.texts("#ledger .badge"), page.texts("#ledger dd")[-1]) == ([badge], balance)
    assert "Not final These figures" in page.texts("#ledger-body")[0]
    assert "Overdraft limit" in page.texts("#ledger dt")
    assert f"from={business.get('/v1/clock')['today'][:8]}01" in page.one(".filters a").get_attribute("href")


def test_the_lists_leave_out_the_accounts_that_raftpay_keeps_for_itself(business, page):
    business.make("/v1/accounts/raftpay:files", currency="XXX")
    page.get(business.url)

    for view in ("accounts", "balances"):
        assert {row[-1][-3:] for row in ledger(page, **{view: ""})} == {"EUR", "USD"}


def test_a_payment_is_told_from_its_hold_to_its_refund(business, page):
    page.get(business.url)
    page.wait(lambda: business.get("/v1/transfers/auth-18")["pending_status"] == "expired")
    assert [(row[1], *row[-2:]) for row in ledger(page, holds="")] == [("auth-17", "30.00", "90.00 EUR")]
    assert [row[2] for row in ledger(page, search="Hotel Lindenhof")][-1] == "hold, 30.00 captured, 90.00 still held"

    ledger(page, payment="refund-17")
    assert page.texts(".story .step") == [
        "Hold placed100.00 EUR",
        "Hold raised to120.00 EUR",
        "Captured30.00 EUR",
        "Refunded10.00 EUR",
    ]
    assert page.texts("#ledger dd")[2:6] == ["30.00 EUR", "10.00 EUR", "20.00 EUR", "90.00 EUR"]
    expires_at = business.get("/v1/transfers/auth-17")["expires_at"][:19].replace("T", " ")
    assert f"deadline moved to {expires_at} UTC" in page.texts(".story li")[1]
    ledger(page, payment="auth-18")
    assert page.texts(".story .step")[-1] == "Hold expired, which released41.00 EUR"

    ledger(page, search="auth-19")
    assert page.texts(".declined code")[0] == "exceeds_credits"


def test_an_adjusted_hold_is_shown_as_it_is_now_however_many_payments_follow(business, page):
    business.make("/v1/accounts/z:guest", currency="EUR")
    payment = {"debit_account": "z:guest", "credit_account": "assets:bank", "amount": "1000"}
    business.make("/v1/holds/room", **payment)
    assert business("POST", "/v1/holds/room/adjust", {"total": "25000"}, Idempotency_Key="longer").status == 201
    batch = {"transfers": [payment | {"id": f"guest-{number}"} for number in range(260)]}
    assert business("POST", "/v1/batches", batch)["refused"] == 0
    today = business.get("/v1/clock")["today"]
    page.get(business.url)

    first = ledger(page, account="z:guest")[0]
    assert (first[1], first[-1]) == ("room", "250.00 EUR")
    assert ledger(page, search="room")[0][-1] == "250.00 EUR"
    last = ledger(page, account="z:guest", **{"from": today})[-1]
    assert (last[1], last[4], last[-1]) == ("room", "hold, open", "(-250.00)")
    assert business("POST", "/v1/holds/room/void", {}, Idempotency_Key="left").status == 201
    assert ledger(page, search="room")[0][-1] == "250.00 EUR"


@pytest.mark.parametrize(("total", "ending"), [(25000, "post"), (300, "void")])
def test_the_search_shows_the_last_amount_of_a_hold_that_has_ended(business, page, total, ending):
    id_ = f"ended-{ending}"
    business.make(f"/v1/accounts/z:{id_}", currency="EUR")
    business.make(f"/v1/holds/{id_}", debit_account=f"z:{id_}", credit_account="assets:bank", amount="1000")
    assert business("POST", f"/v1/holds/{id_}/adjust", {"total": str(total)}, Idempotency_Key=f"a-{id_}").status == 201
    assert business("POST", f"/v1/holds/{id_}/{ending}", {}, Idempotency_Key=f"e-{id_}").status == 201
    page.get(business.url)

    assert ledger(page, search=id_)[0][-1] == f"{total // 100}.00 EUR"


def test_a_statement_by_value_date_has_no_balances_by_booking_time(business, page):
    page.get(business.url)

    ledger(page, account="customers:de:ann", **{"from": "2025-01-01", "by": "value"})

    assert page.texts("#ledger h3") == ["Holds by booking time, the latest first"]
    assert page.texts("#ledger th").count("Balance") == 1
    assert len({button.rect["y"] for button in page.find_elements(By.CSS_SELECTOR, "#ledger .download")}) == 1


def test_the_closing_of_an_account_is_not_shown_as_a_forced_charge(business, cluster, page):
    with Client(cluster.addresses, deadline_s=60) as client:
        assert client.create_account(Account("z:leaver", "EUR"))
        assert client.close_account("goodbye", "z:leaver", credit_account="assets:bank")
    page.get(business.url)

    assert [row[4] for row in ledger(page, account="z:leaver")][:2] == [
        "closing made permanent",
        "account z:leaver closed",
    ]
    assert page.texts("#ledger .badge") == []
    for view in ({"account": "z:leaver", "from": "2025-01-01", "by": "booking"}, {"search": "goodbye"}):
        ledger(page, **view)
        assert "forced" not in page.texts("#ledger .badge")
    ledger(page, payment="goodbye/2")
    assert page.texts(".story .step") == [
        "Account z:leaver closed by a hold of0.00 EUR",
        "Closing made permanent0.00 EUR",
    ]


def test_an_open_month_begins_with_the_balance_at_which_the_closed_one_ends(business, page):
    page.get(business.url)
    closed_through = business.get("/v1/period")["closed_through"]
    first_open = (datetime.fromisoformat(closed_through) + timedelta(days=1)).date()

    ledger(page, account="customers:de:ann", to=closed_through)
    closing = figures_of(page)["Closing balance"]
    ledger(page, account="customers:de:ann", **{"from": str(first_open), "to": "2099-01-31"})

    assert figures_of(page)["Opening balance"] == closing
    assert ledger(page, balances="customers:de:ann", at="30.11.2025")[-1][-1] == "1,245.10 EUR"


def test_a_click_on_the_open_tab_reads_it_again(business, page):
    page.get(business.url)
    page.one('#tabs [href="#accounts"]').click()
    rows_of(page)
    business.make("/v1/accounts/z:late", currency="EUR")

    page.one('#tabs [href="#accounts"]').click()

    page.wait_for_text("#ledger td", "z:late")


def test_a_phone_has_tabs_for_a_finger_and_keeps_the_digits_of_a_sum_together(business, page):
    page.get(business.url)
    ledger(page, balances="")

    with on_a_phone(page):
        lines = page.execute_script("""
            const [name, ...cells] = document.querySelector(".tree tbody tr").querySelectorAll("td > bdi");
            name.textContent = "a-group-with-a-long-name-".repeat(2);
            cells.at(-1).textContent = "90,071,992,547,409.93";
            const range = document.createRange();
            range.selectNodeContents(cells.at(-1));
            return range.getClientRects().length;
        """)
        assert (lines, page.one("#tabs a").rect["height"] >= 44) == (1, True)


@pytest.mark.parametrize(("only", "available"), [("debits", "nothing while it is frozen"), ("credits", "no limit")])
def test_a_freeze_shows_its_direction_and_reason(business, cluster, page, only, available):
    with Client(cluster.addresses, deadline_s=60) as client:
        assert client.create_account(Account(f"z:{only}", "EUR"))
        assert client.operate(OperatorAction.FREEZE, f"z:{only}", only=only, reason=HOSTILE)
    page.get(business.url)

    assert ledger(page, search=f"z:{only}")[0][1] == f"frozen for {only}"
    ledger(page, account=f"z:{only}")
    expected = {"Available": available, "Status": f"frozen for {only}", "Reason for the freeze": HOSTILE}
    assert figures_of(page).items() >= expected.items()
