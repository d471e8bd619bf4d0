"""Fills the dispatcher's `Assignments` without a store."""

from collections.abc import Iterable
from itertools import chain

from common.model.base import Object
from manager.dispatcher.assignments.assignments import Assignments


def load(assignments: Assignments, *groups: Iterable[Object]) -> None:
    for object in chain(*groups):
        assignments.observe(object, removed=False)
