"""Finds the variables whose earlier values the left-out services keep. Does no I/O.

A stack stores one value for each variable. Without these exceptions, `stack env set PASSWORD=…`
would also give a left-out service the new HOST in `${PASSWORD}@${HOST}`.
"""

from collections.abc import Iterator

from common.compose.interpolation import variable_names
from common.compose.project import Project
from common.compose.variable_usage import SETTINGS, referenced_variables, service_env_files
from common.model.stack_inputs import PROJECT, HeldVariable, StackInputs, lines_in_use, stored_lines


def find(service: str, part: Project, old: StackInputs, new: StackInputs) -> Iterator[HeldVariable]:
    """Yield what `service` keeps when `new` is stored. `part` is its part of the stored project."""
    before, after = lines_in_use(service, old), stored_lines(service, new)
    paths = service_env_files(part)
    unvisited = {place for place in before | after if place[0] in paths}
    unvisited |= {(PROJECT, name) for name in referenced_variables(part).difference(SETTINGS)}
    visited = set()
    while unvisited:
        path, name = place = min(unvisited)
        visited.add(place)
        unset = HeldVariable(service=service, path=path, name=name, is_unset=True)
        line = before.get(place, unset)
        if line != after.get(place, unset):
            yield line
        if not line.is_unset:
            used = {name} if line.text is None else variable_names(line.text)
            unvisited |= {(PROJECT, other) for other in used}
        unvisited -= visited
