"""An hour of calm and harmless events on one cluster, examined every second: it must bring no finding or handover."""

import asyncio
import itertools
import time
from pathlib import Path
from typing import Final

from bench.doctor.runs import Run, harmless, record
from bench.doctor.site import HARMLESS, Payer, Site, opened_site

_RATES: Final = (50, 5, 200, 0, 20, 100)
_CALM_S: Final = 100.0


def record_calm(path: Path, minutes: float) -> None:
    """Call it in a process of its own."""

    async def script(site: Site, payer: Payer, run: Run) -> None:
        end_s = time.monotonic() + minutes * 60
        for event, rate in zip(itertools.cycle(HARMLESS), itertools.cycle(_RATES)):
            await harmless(event, site, payer, run)
            payer.rate = rate
            await asyncio.sleep(min(_CALM_S, max(15, end_s - time.monotonic())))
            run.save(path)
            if time.monotonic() > end_s:
                return

    run = Run((3, _RATES[0], 1))
    with opened_site(3, has_proxy=False) as site:
        asyncio.run(record(site, run, script, every_s=1))
        for name in site.hosts:
            path.with_name(f"calm-{name}.log").write_bytes(site.cluster.log_path(name).read_bytes())
    run.save(path)


def unasked_handovers(run: Run) -> list[float]:
    """When a node began to lead although the leader before it was not being restarted."""
    led = sorted((one.time_s, one.term, name) for name, found in run.samples.items() for one in found if one.is_leader)
    began = {term: (time_s, name) for time_s, term, name in reversed(led)}
    starts = [(name, one.time_s - one.uptime_s) for name, found in run.samples.items() for one in found]
    return [
        time_s
        for (_, old), (time_s, _) in itertools.pairwise(sorted(began.values()))
        if not any(name == old and abs(start_s - time_s) < 10 for name, start_s in starts)
    ]
