"""Sets up and runs simulations, and says which promise a run broke."""

from dataclasses import replace

from raftpay_lab.sim.simulation import SimOutcome, SimPlan, Simulation, simulate, without_logs_and_gc

FIRST_SEED = 20_000


def run(simulation: Simulation) -> None:
    try:
        with without_logs_and_gc():
            simulation.run()
    finally:
        simulation.close()


def first_failure(seeds: range, like: SimPlan) -> SimOutcome:
    outcomes = (simulate(replace(like, seed=seed)) for seed in seeds)
    return next(outcome for outcome in outcomes if outcome.violation)


def explain(plan: SimPlan) -> str:
    """What a run broke and how to see it again; "" if it kept every promise."""
    outcome = simulate(plan)
    if not outcome.violation:
        return ""
    return "\n".join([*outcome.last_events, f"{outcome.violation}: {outcome.what}", f"replay: {plan.command()}"])


def configure(simulation: Simulation, **options) -> None:
    for member in simulation.members:
        engine = member.process.raft._engine
        engine.options = engine.membership._options = replace(engine.options, **options)
