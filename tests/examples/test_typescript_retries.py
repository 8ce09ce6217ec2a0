"""The loop of examples/typescript/pay.ts outlasts a proxy's faults, and gives up on those that no retry cures."""

import os
import shutil
import signal
import ssl
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.gateway.web import certify

EXAMPLE = Path(__file__).parents[2] / "examples" / "typescript"
PROGRAMS = Path(sys.prefix, "programs")
# With this module, a timeout passes when the test sends a signal, and a pause takes no time.
CLOCK = """
AbortSignal.timeout = (ms) => {
  const timer = new AbortController();
  process.once(ms > 60_000 ? "SIGUSR2" : "SIGHUP", () => timer.abort());
  return timer.signal;
};
const { setTimeout } = globalThis;
globalThis.setTimeout = (run, ms, ...rest) => setTimeout(run, ms >= 1000 && ms <= 2000 ? 0 : ms, ...rest);
"""


@pytest.fixture
def pay_through(outside_programs, tmp_path):
    """Run the example against a proxy that treats the first payment's attempts as listed, and then lets all succeed."""
    for name in ("package.json", "pay.ts"):
        shutil.copy(EXAMPLE / name, tmp_path)
    (tmp_path / "clock.js").write_text(CLOCK)
    (tmp_path / "node_modules").symlink_to(PROGRAMS / "typescript" / "node_modules")
    node = shutil.which("node", path=f"{PROGRAMS / 'bin'}{os.pathsep}{os.environ['PATH']}")

    def run(*faults, tls=None):
        left, attempts = list(faults), []

        class Proxy(BaseHTTPRequestHandler):
            def do_PUT(self):
                body, fault = self.rfile.read(int(self.headers["Content-Length"])), None
                if self.path == "/v1/transfers/ts%2F1":
                    attempts.append(body)
                    fault = left.pop(0) if left else None
                if isinstance(fault, signal.Signals):
                    program.send_signal(fault)
                    self.rfile.read()  # Stay silent until the program hangs up.
                    return
                self.send_response(201 if fault is None else 502)
                self.send_header("Content-Length", str(len(body := body if fault is None else fault)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_):
                pass

        with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
            if tls:
                proxy.socket = tls.wrap_socket(proxy.socket, server_side=True)
            threading.Thread(target=proxy.serve_forever, args=(0.01,)).start()
            environment = {"API": f"{'https' if tls else 'http'}://127.0.0.1:{proxy.server_port}"}
            command = [node, "--import", "./clock.js", "pay.ts"]
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
            with subprocess.Popen(command, cwd=tmp_path, env=environment, **pipes) as program:
                try:
                    printed, _ = program.communicate(timeout=60)
                finally:
                    program.kill()
                    proxy.shutdown()
        return program.returncode, printed, attempts

    return run


def test_a_payment_is_sent_again_after_an_empty_502_a_page_of_html_and_silence(pay_through):
    code, printed, attempts = pay_through(b"", b"<h1>Bad Gateway</h1>", signal.SIGHUP)

    assert (code, len(attempts), len(set(attempts))) == (0, 4, 1), printed
    assert f"paid: {2**53 + 1}" in printed


def test_the_loop_ends_at_its_deadline_and_says_that_the_outcome_is_unknown(pay_through):
    code, printed, attempts = pay_through(signal.SIGUSR2)

    assert (code, len(attempts)) == (1, 1)
    assert "Error: The ledger has not answered. The request may have taken effect" in printed


def test_an_untrusted_certificate_ends_the_loop(pay_through, tmp_path):
    certify(tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "crt", tmp_path / "key")

    code, printed, _ = pay_through(tls=tls)

    assert code == 1
    assert "Error: The gateway's certificate is refused (DEPTH_ZERO_SELF_SIGNED_CERT)" in printed
