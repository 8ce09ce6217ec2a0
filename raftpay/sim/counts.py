"""Counts what happened in one run, or in many. Shown by `raftpay sim`."""

from typing import Self

import msgspec


class RunCounts(msgspec.Struct):
    """Counts of one run, or sums over many.

    answered: requests. commands: committed entries. cuts: truncations of conflicting log tails. starts: of processes;
        restarts: starts after each node's first. refusals: nodes that refused to start because their disk is damaged.
    snapshots_made, snapshots_installed: written and verified; fetched from a leader and restored. restored: states
        restored from either. resets: logs restarted after a fetched snapshot. compactions: removals of the start of a
        log.
    scrubs: passes over all of a node's files. scrub_found, scrub_repaired: damaged files that they found and repaired.
        healed: how often a disk was free of damage again. wrong_books: nodes that stopped because of wrong books.
    asides: how often a sick leader stepped aside. replacements: how often a leader gave a spare a dead voter's place.
    """

    answered: int = 0
    commands: int = 0
    elections: int = 0
    cuts: int = 0
    starts: int = 0
    restarts: int = 0
    refusals: int = 0
    snapshots_made: int = 0
    snapshots_installed: int = 0
    restored: int = 0
    resets: int = 0
    compactions: int = 0
    scrubs: int = 0
    scrub_found: int = 0
    scrub_repaired: int = 0
    healed: int = 0
    wrong_books: int = 0
    asides: int = 0
    replacements: int = 0

    def add(self, other: Self) -> None:
        for name in self.__struct_fields__:
            setattr(self, name, getattr(self, name) + getattr(other, name))
