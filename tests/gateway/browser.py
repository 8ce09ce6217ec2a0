"""Firefox in front of `raftpay up`. `python -m tests.gateway.browser FILE` takes the README's picture."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from selenium import webdriver
from selenium.common import JavascriptException, StaleElementReferenceException
from selenium.webdriver import Keys
from selenium.webdriver.common.by import By
from selenium.webdriver.support.wait import WebDriverWait

from raftpay.local.cluster import GATEWAY_URL_NAME
from raftpay.local.ports import free_ports
from tests.gateway.web import Http

PROGRAMS = Path(__file__).parents[2] / ".venv/programs"
PATIENCE_S = 90
PREFERENCES = {
    "app.normandy.enabled": False,
    "app.update.disabledForTesting": True,
    "browser.newtabpage.enabled": False,
    "browser.region.network.url": "",
    "browser.safebrowsing.downloads.enabled": False,
    "browser.safebrowsing.malware.enabled": False,
    "browser.safebrowsing.phishing.enabled": False,
    "datareporting.healthreport.uploadEnabled": False,
    "datareporting.policy.dataSubmissionEnabled": False,
    "datareporting.usage.uploadEnabled": False,
    "dom.push.connection.enabled": False,
    "extensions.getAddons.cache.enabled": False,
    "extensions.systemAddon.update.enabled": False,
    "extensions.update.enabled": False,
    "media.gmp-manager.updateEnabled": False,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "network.dns.disabled": True,
    "network.trr.mode": 5,
    "toolkit.telemetry.enabled": False,
    # Whatever is left goes to a closed port on loopback. Addresses on loopback are never proxied.
    "network.proxy.type": 1,
    "network.proxy.socks": "127.0.0.1",
    "network.proxy.socks5_remote_dns": True,
    "network.proxy.failover_direct": False,
    "network.proxy.allow_bypass": False,
    # Otherwise timers wait for an idle moment, which a busy machine does not have.
    "dom.timeout.defer_during_load": False,
    # Fewer processes.
    "dom.ipc.processPrelaunch.enabled": False,
    "fission.autostart": False,
    "font.name-list.system-ui": "Ubuntu",
    "font.name.sans-serif.x-western": "Ubuntu",
    "font.name.monospace.x-western": "Ubuntu Mono",
    "ui.font.menu": "Ubuntu",
}


class _Geckodriver(webdriver.FirefoxService):
    def send_remote_shutdown_command(self) -> None:
        """Send nothing. The driver refuses that request, and Selenium leaves the refusal open, with a warning."""


class Browser(webdriver.Firefox):
    """errors: what the console has shown as errors: uncaught ones, and those that a script logged."""

    def __init__(self, home: Path, *, program: str = "", **preferences: object) -> None:
        """program: a Firefox of the system, instead of conda-forge's."""
        options = webdriver.FirefoxOptions()
        options.binary_location = program or str(PROGRAMS / "bin/FirefoxApp/firefox")
        options.add_argument("-headless")
        options.enable_bidi = True
        options.accept_insecure_certs = True  # Tests sign their own certificates.
        for name, value in (PREFERENCES | {"network.proxy.socks_port": free_ports(1)[0]} | preferences).items():
            options.set_preference(name, value)
        # The same fonts on every machine, in a place that the browser's sandbox may read.
        fonts = shutil.copytree(PROGRAMS / "fonts", home / ".fonts") / "fonts.conf"
        fonts.write_text(
            f"<fontconfig><dir>{fonts.parent}</dir><cachedir>{fonts.parent}</cachedir>"
            '<match target="font"><edit name="rgba"><const>none</const></edit></match></fontconfig>'
        )
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "TMPDIR": str(home),
            "LD_LIBRARY_PATH": "" if program else str(PROGRAMS / "lib"),
            "FONTCONFIG_FILE": str(fonts),
        }
        # With the driver's path given, Selenium looks for none and downloads nothing.
        super().__init__(options, _Geckodriver(str(PROGRAMS / "bin/geckodriver"), env=environment))
        self.errors = []
        self.script.add_javascript_error_handler(lambda entry: self.errors.append(entry.text))
        self.script.add_console_message_handler(lambda entry: entry.level == "error" and self.errors.append(entry.text))

    def resize(self, width: int, height: int) -> None:
        """Of the page. A window cannot be as narrow as a phone."""
        self.browsing_context.set_viewport(
            context=self.current_window_handle, viewport={"width": width, "height": height}
        )

    def texts(self, selector: str) -> list[str]:
        """A script that meets a reload returns nothing, or fails: then the new page is asked."""
        script = "return {texts: [...document.querySelectorAll(arguments[0])].map((one) => one.textContent)}"
        waiting = WebDriverWait(self, PATIENCE_S, 0.1, [JavascriptException])
        return waiting.until(lambda _: self.execute_script(script, selector))["texts"]

    def wait(self, condition):
        return WebDriverWait(self, PATIENCE_S, 0.3, [StaleElementReferenceException]).until(lambda _: condition())

    def one(self, selector: str):
        """Waits until it is shown."""
        return self.wait(
            lambda: next((one for one in self.find_elements(By.CSS_SELECTOR, selector) if one.is_displayed()), None)
        )

    def wait_for_text(self, selector: str, text: str) -> None:
        self.wait(lambda: any(text in found for found in self.texts(selector)))

    def leader(self, *, other_than: str = "") -> str:
        return self.wait(lambda: set(self.texts("#node-list .leader b")) - {other_than}).pop()

    def order(self, node: str, action: str) -> None:
        if self.one(f'[data-node="{node}"] .faults').get_attribute("open") is None:
            self.one(f'[data-node="{node}"] .faults summary').click()
        button = self.one(
            f'[data-node="{node}"] [data-action="{action}"]:not([aria-busy="true"], [aria-disabled="true"])'
        )
        button.click()
        if action == "wipe":
            assert button.text == "Really wipe?"
            # A second click so soon would count as a double click.
            button.send_keys(Keys.ENTER)

    def number(self, selector: str) -> int:
        """Waits until there is one."""
        return int(self.wait(lambda: self.texts(selector)[0].replace(",", "").strip("\N{EN DASH}")))


@contextlib.contextmanager
def raftpay_up(directory: Path) -> Iterator[tuple[Http, subprocess.Popen]]:
    command = [sys.executable, "-m", "raftpay_cli", "up", "--data", directory]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert any("dashboard" in line for line in process.stdout)
            yield Http((directory / GATEWAY_URL_NAME).read_text().strip()), process
        finally:
            # The nodes die with it.
            process.kill()


def take_picture(file: Path) -> None:
    """A minute under load, in which one leader hangs and the next is killed. Wants a machine that is otherwise idle."""
    with (
        tempfile.TemporaryDirectory() as name,
        raftpay_up(Path(name) / "data") as (web, _),
        Browser(Path(name)) as page,
    ):
        page.resize(1240, 900)
        page.get(web.url)
        page.leader()
        page.one("#load").click()
        time.sleep(22)
        page.order(paused := page.leader(), "pause")
        time.sleep(8)
        page.order(paused, "resume")
        time.sleep(16)
        page.one("#kill-leader").click()
        time.sleep(17)
        page.one(f'[data-node="{paused}"] .faults summary').click()
        page.execute_script("document.documentElement.style.overflow = 'hidden'")
        bottom = page.execute_script("return document.querySelector('#nodes').getBoundingClientRect().bottom")
        page.resize(1240, round(bottom) + 13)
        page.save_screenshot(file)


if __name__ == "__main__":
    take_picture(Path(sys.argv[1]))
