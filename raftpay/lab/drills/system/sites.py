"""Two sites on one machine, each with three nodes, a gateway and a relay; and the operator who types commands there.

Everything is a process of the real command line. The sites reach one encrypted backup through a link each, like a
mount, which a disaster can take away.
"""

import itertools
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftpay.admin.cluster_files import IDENTITY_NAME, KEY_NAME
from raftpay.backup.repository import open_backups
from raftpay.errors import LocalClusterError
from raftpay.lab.drills.cluster_loss import wait_backed_up
from raftpay.lab.drills.system.shop import CURRENCY, FEES, FLOAT, SHOP, SUPPLIER, fetch
from raftpay.lab.drills.verification import NodeReader
from raftpay.local.cluster import CONFIG_NAME, LocalCluster
from raftpay.local.ports import LOOPBACK, free_ports
from raftpay.protocol import NodeStatus, Operations, Request

CLUSTER_ID: Final = "drill"
# Generous, for a crowded machine. Only a drill that fails waits so long.
SITE_TIMEOUT_S: Final = 120.0
# Beside the report, where it outlasts the clusters.
_TRANSCRIPT_NAME: Final = "commands.log"
_NODES: Final = ("n1", "n2", "n3")
SPARE: Final = "n4"
_PORTS: Final = 2 * (len(_NODES) + 1) + 2
# Up to nine nodes share this machine.
_RAFT: Final = "[raft]\nheartbeat_s = 0.2\nelection_timeout_min_s = 1.0\nelection_timeout_max_s = 2.0\n"

Done = subprocess.CompletedProcess[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class AutomationTimes:
    """The times of a system with a spare and an armed standby."""

    silence_s: float
    lease_s: float
    replace_after_s: float

    def __str__(self) -> str:
        return f"silence {self.silence_s:g} s, lease {self.lease_s:g} s, replacement after {self.replace_after_s:g} s"


def wait_until(is_so: Callable[[], object], *, pause_s: float = 0.25, timeout_s: float = SITE_TIMEOUT_S) -> bool:
    """False if it is not so in time."""
    give_up_at = time.monotonic() + timeout_s
    while not is_so():
        if time.monotonic() > give_up_at:
            return False
        time.sleep(pause_s)
    return True


def _spawn(words: Sequence[object], folder: Path, output: int) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "raftpay.lab.drills.system.child", str(os.getpid()), *map(str, words)],
        cwd=folder,
        # These would point the commands at the user's own cluster.
        env={
            name: value for name, value in os.environ.items() if name not in ("RAFTPAY_CONFIG", "RAFTPAY_CERTIFICATE")
        },
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        text=True,
        start_new_session=True,
    )


class DrillSite:
    """It keeps its addresses, whichever cluster runs there. commands: the steps taken here, without options."""

    def __init__(self, root: Path, name: str, ports: Sequence[int]) -> None:
        self.root, self.name = root, name
        self.gateway_port, self.relay_port, *self._ports = ports
        self.addresses = [f"{LOOPBACK}:{port}" for port in self._ports[1::2][: len(_NODES)]]
        self.cluster = LocalCluster(root)
        self._mount = root / f"mount-{name}"
        self.target = (self._mount / "ledger").as_uri()
        self.commands: list[str] = []
        self.programs: dict[str, subprocess.Popen[str]] = {}
        self._folders = (root / f"{name}-{number}" for number in itertools.count(1))

    def run(self, command: str, *options: object, codes: Collection[int] = (0,), is_step: bool = True) -> Done:
        """Run `raftpay` in the operator's folder. Raises LocalClusterError if it exits with another code.

        is_step: it counts for a recovery, unlike a look or what a timer runs.
        """
        words = [*command.split(), *map(str, options)]
        self.commands += [command] * is_step
        with _spawn(["--deadline", SITE_TIMEOUT_S / 2, *words], self.cluster.directory, subprocess.PIPE) as process:
            try:
                out, err = process.communicate(timeout=SITE_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                out, err = "", f"it had not ended after {SITE_TIMEOUT_S:g} s\n"
            finally:
                process.kill()
        with open(self.root.parent / _TRANSCRIPT_NAME, "a", encoding="utf-8") as transcript:
            typed = f"{time.strftime('%T', time.gmtime())} {self.name}$ raftpay {shlex.join(words)}"
            transcript.write(f"{typed}\n{out}{err}[exit code {process.returncode}]\n\n")
        if process.returncode not in codes:
            raise LocalClusterError(
                f"`raftpay {command}` at {self.name} exited with {process.returncode}: {err.strip()}"
            )
        return Done(words, process.returncode, out, err)

    def init(self, *options: object, settings: str = "", keys: str = "") -> None:
        """Make the files of the next cluster here, with this site's ports and mount.

        settings, keys: the sections of the first one, and its lines under [cluster].
        """
        self.cluster.kill_all()
        self.mount()
        folder, ports = next(self._folders), iter(self._ports)
        nodes = [f"--node={name}={LOOPBACK}" for name in _NODES]
        self.run("init", *options, *nodes, "--metrics-port=0", "--folder", folder)
        text = (folder / CONFIG_NAME).read_text()
        if settings:
            text = text.replace("[cluster]\n", f"[cluster]\nstep_aside = false\n{keys}") + settings
        text = re.sub(f'"{LOOPBACK}:[0-9]+"', lambda _: f'"{LOOPBACK}:{next(ports)}"', text)
        (folder / CONFIG_NAME).write_text(re.sub('"file://.*"', f'"{self.target}"', text))
        self.cluster = LocalCluster(folder, is_new=bool(settings))

    def restore(self, *options: str) -> None:
        self.run("restore", "--from", self.target, "--identity", IDENTITY_NAME, *options)
        self.start_nodes()

    def start_nodes(self) -> None:
        self.cluster.start()
        self.leader()

    def leader(self) -> NodeStatus:
        """Waits for one. Raises LocalClusterError."""

        def look() -> NodeStatus | None:
            answers = filter(None, (self.cluster.probe(name, timeout_s=5) for name in self.cluster.names))
            return next((one for one in answers if one.role == "leader" and one.is_ready), None)

        return self.cluster.wait(look, SITE_TIMEOUT_S, f"no node of {self.name} leads", pause_s=0.25)

    def voters(self) -> set[str]:
        leader = self.leader()
        return {leader.name, *(peer.name for peer in leader.peers if peer.is_voter)}

    def node_reader(self, node: str = "") -> NodeReader:
        """That node, or the leader."""
        return NodeReader(self.cluster.address(node or self.leader().name), self.cluster.config.certificate)

    def wait_applied(self, node: str) -> None:
        """Wait until it has all that was acknowledged so far."""
        index, node_reader = self.leader().applied_index, self.node_reader(node)
        wait_until(lambda: node_reader.ask(Operations.status, Request()).applied_index >= index)

    def wait_backed_up(self) -> None:
        leader, backups = self.leader(), open_backups(self.target, None)
        wait_until(lambda: any(one.bootstrap_id == leader.founding_id for one in backups.histories(is_whole=False)))
        wait_backed_up(backups, CLUSTER_ID, leader.founding_id, index=leader.applied_index)

    def mount(self) -> None:
        if not self._mount.exists():
            self._mount.symlink_to("backup")

    def unmount(self, *, waits: bool = True) -> None:
        """Nothing that is acknowledged from now on reaches the backup. waits: all before it does."""
        if waits:
            self.wait_backed_up()
        self._mount.unlink()

    def disks(self) -> list[Path]:
        return [node.data for node in self.cluster.config.nodes.values() if node.data.exists()]

    def move_disks_aside(self) -> list[Path]:
        aside = Path(tempfile.mkdtemp(prefix="old-", dir=self.cluster.directory))
        return [disk.rename(aside / disk.name) for disk in self.disks()]

    def start(self, command: str, *options: object) -> None:
        """Start a gateway or a relay, unless it was started and not killed."""
        if command not in self.programs:
            with open(self.root / f"{self.name}-{command}.log", "ab") as log:
                self.programs[command] = _spawn([command, *options], self.root, log.fileno())

    def kill(self, command: str) -> None:
        with self.programs.pop(command) as process:
            process.kill()

    def lose(self) -> None:
        """All its machines stop at once."""
        self.cluster.kill_all()
        for command in list(self.programs):
            self.kill(command)

    def is_sending(self) -> bool:
        """Whether its relay is the one that sends."""
        return bool(re.search(r"^raftpay_relay_sending\{.*\} 1", fetch(self.relay_port, "/metrics")[1], re.MULTILINE))


class DrillSites:
    """live, other: the site that takes payments, and that of its standby. lab: for a test copy."""

    def __init__(self, root: Path, *, webhook_url: str, secret: str) -> None:
        self.root, self._webhook_url, self._secret = root, webhook_url, secret
        ports = free_ports(3 * _PORTS)
        self.live, self.other, self.lab = (
            DrillSite(root, name, ports[number::3]) for number, name in enumerate(("east", "west", "lab"))
        )
        self.addresses = [*self.live.addresses, *self.other.addresses]
        self._tls = root / "east-1" / "tls"

    def close(self) -> None:
        for site in (self.live, self.other, self.lab):
            site.lose()

    def build(self, times: AutomationTimes | None = None) -> str:
        """Set everything up as the guides say. Returns the shop's token."""
        (self.root / "backup" / "ledger").mkdir(parents=True)
        first = self.live
        settings = f'{_RAFT}[backup]\ntarget = "{first.target}"\nkey = "{KEY_NAME}"\n'
        if times is None:
            first.init("--cluster", CLUSTER_ID, settings=settings)
        else:
            settings, keys = f"{settings}lease_s = {times.lease_s}\n", f"replace_after_s = {times.replace_after_s}\n"
            first.init("--cluster", CLUSTER_ID, f"--spare={SPARE}={LOOPBACK}", settings=settings, keys=keys)
        first.run("backup key")
        first.cluster.start()
        first.cluster.wait_ready(timeout_s=SITE_TIMEOUT_S)
        accounts = self.root / "accounts.csv"
        accounts.write_text("id,currency\n" + "".join(f"{name},{CURRENCY}\n" for name in (FLOAT, FEES, SUPPLIER)))
        first.run("account load", accounts)
        token = self.grant(SHOP, "--role=payer", f"--accounts={SHOP}:")
        # A bulk is not to become webhooks.
        self.grant("relay", "--role=reader", "--with=relay", *([f"--accounts={SHOP}:"] if times else []))
        self.start_programs(first)
        # A new endpoint begins at the end of the ledger, so nobody may pay before.
        self.wait_sending()
        self.clone(self.other)
        self.start_programs(self.other)
        if times is not None:
            self.other.run("standby arm", f"--silence={times.silence_s}", "--admit")
            if not wait_until(self.is_armed):
                raise LocalClusterError(f"the spare or the standby is not ready: see the logs in {self.root}")
        first.commands.clear()
        self.other.commands.clear()
        return token

    def is_armed(self) -> bool:
        """Whether the spare and the standby would act."""
        leader, following = self.live.leader(), self.other.leader().following
        has_spare = leader.pause is None and any(peer.is_spare and peer.connected for peer in leader.peers)
        return bool(has_spare and following and following.arming and not following.arming.held_back)

    def wait_sending(self) -> None:
        if not wait_until(lambda: self.live.is_sending() or self.other.is_sending()):
            raise LocalClusterError(f"no relay sends after {SITE_TIMEOUT_S:g} s: see the logs in {self.root}")

    def grant(self, name: str, *options: str) -> str:
        """Returns the new token."""
        path = self._tls / f"{name}.token"
        self.live.run("access add", name, *options, "--output", path, is_step=False)
        return path.read_text().strip()

    def swap(self) -> None:
        self.live, self.other = self.other, self.live

    def clone(self, site: DrillSite, *options: str) -> None:
        """Start a cluster there from the backup, with the live one's CAs and settings. options: of `restore`."""
        self.live.wait_backed_up()
        first = self.live.cluster
        site.init("--standby-of", first.config_path, "--identity", first.directory / IDENTITY_NAME)
        site.restore(*options)

    def rejoin(self) -> None:
        """Bring back what is down at the other site, and make it the standby."""
        self.other.mount()
        self.other.cluster.start()
        self.other.run("standby rejoin", "--identity", IDENTITY_NAME)
        self.start_programs(self.other)

    def start_programs(self, site: DrillSite) -> None:
        addresses = [f"--address={address}" for address in self.addresses]
        listen = f"--listen={LOOPBACK}:{site.gateway_port}"
        site.start("serve", listen, "--certificate", self._tls / "nodes-ca.crt", *addresses)
        site.start("relay", *self.relay_options(site), f"--metrics={LOOPBACK}:{site.relay_port}", *addresses)
        for port in (site.gateway_port, site.relay_port):
            if not wait_until(lambda: fetch(port, "/healthz")[0] or self.died()) or self.died():  # noqa: B023  used at once
                raise LocalClusterError(
                    f"{', '.join(self.died()) or site.name} does not run: see the logs in {self.root}"
                )

    def relay_host(self, site: DrillSite) -> Path:
        return self.root / f"{site.name}-relay"

    def relay_options(self, site: DrillSite) -> list[object]:
        """Put production's file on that site's relay host."""
        host = self.relay_host(site)
        host.mkdir(exist_ok=True)
        (host / "shop.secret").write_text(self._secret)
        (host / "relay.toml").write_text(
            f'[webhook.shop]\nurl = "{self._webhook_url}"\nsecret_file = "shop.secret"\nafter = "end"\nrewinds = true\n'
        )
        return [host / "relay.toml", "--certificate", self._tls / "relay.token"]

    def died(self) -> list[str]:
        """What has ended by itself."""
        return [
            f"`raftpay {command}` at {site.name}"
            for site in (self.live, self.other)
            for command, process in site.programs.items()
            if process.poll() is not None
        ]
