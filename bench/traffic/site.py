"""The cluster and the gateways that the benchmark calls."""

import contextlib
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.traffic.proxies import REQUESTS_MAX, proxy
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import LOOPBACK, free_ports

_GROUPS: Final = Path("/sys/fs/cgroup/cpu")
_PERIOD_US: Final = 25_000


@dataclass(frozen=True)
class Served:
    """A running gateway, and the port at which callers reach it."""

    pid: int
    port: int

    def processor_s(self) -> float:
        return int(Path(f"/proc/{self.pid}/schedstat").read_text().split()[0]) / 1e9

    @contextlib.contextmanager
    def limited_to(self, cores: float) -> Iterator[None]:
        """Give the gateway a share of a core. Less than a whole one needs root, and version 1 of cgroups."""
        if cores >= 1:
            yield
            return
        groups = [line.split(":") for line in Path(f"/proc/{self.pid}/cgroup").read_text().splitlines()]
        homes = [_GROUPS / path[1:] for _, controllers, path in groups if "cpu" in controllers.split(",")]
        if not homes:
            raise SystemExit("found no cpu controller of cgroup v1. Use --cores 1, on a machine with cores to spare")
        group = homes[0] / f"raftpay-traffic-{self.pid}"
        group.mkdir()
        try:
            (group / "cpu.cfs_period_us").write_text(str(_PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(int(_PERIOD_US * cores)))
            # Other processes must not take its share away.
            (group / "cpu.shares").write_text("100000")
            (group / "cgroup.procs").write_text(str(self.pid))
            yield
        finally:
            for member in (group / "cgroup.procs").read_text().split():
                (homes[0] / "cgroup.procs").write_text(member)
            group.rmdir()


def certify(folder: Path) -> None:
    """Write `crt` and `key` for the gateway and the proxy."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out crt -config"
    name = "/CN=gateway.example.org"
    subprocess.run([*command.split(), "/dev/null", "-subj", name], cwd=folder, check=True, capture_output=True)


@contextlib.contextmanager
def served(
    cluster: LocalCluster, folder: Path, python: Path, front: str, requests_max: int = REQUESTS_MAX
) -> Iterator[Served]:
    """Run the gateway that is installed for this Python, behind a proxy unless `front` is "direct".

    It stands for both of the proxy's gateways, and so gets twice `requests_max`.
    """
    (port,) = free_ports(1)
    options = f"--listen {LOOPBACK}:{port} --tls-cert crt --tls-key key --path-prefix /ledger".split()
    command = [str(python), "-m", "raftpay_cli", "serve", "--config", str(cluster.config_path), *options]
    with contextlib.ExitStack() as stack:
        log = stack.enter_context((folder / "gateway.log").open("a"))
        process = stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=log))
        stack.callback(process.kill)
        assert process.stdout is not None
        if not process.stdout.readline():
            raise SystemExit((folder / "gateway.log").read_text())
        if front != "direct":
            port = stack.enter_context(proxy(front, folder, (port, port), requests_max))
        yield Served(process.pid, port)
