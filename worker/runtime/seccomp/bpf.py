"""Assembles seccomp filters as classic BPF programs. Does no I/O.

The program must be short, because the kernel copies it each time that a container or an exec
starts. It must also be fast, because it runs at each system call. So it finds the number of the
call by binary search.
"""

import struct

ALLOW = 0x7FFF0000
ERRNO = 0x00050000
KILL_PROCESS = 0x80000000

LOAD, JUMP_EQUAL, JUMP_GREATER, JUMP_GREATER_EQUAL, JUMP_SET = 0x20, 0x15, 0x25, 0x35, 0x45
AND, JUMP, RETURN = 0x54, 0x05, 0x06
NUMBER, ARCHITECTURE, FIRST_ARGUMENT = 0, 4, 16  # offsets in struct seccomp_data
_MOST = 4096  # the kernel's limit for the number of instructions
_FAR = 255  # a conditional jump can skip at most this many instructions

Instruction = tuple[int, int, int, int]  # opcode, jump if true, jump if false, operand
Block = tuple[Instruction, ...]


def return_action(action: int) -> Block:
    return ((RETURN, 0, 0, action),)


def assemble(architectures: list[tuple[int, list[tuple[int, Block]]]]) -> bytes:
    """Return the program for one or more architectures.

    Each architecture is a pair: its audit number, and its ranges of system calls. Each range is a
    pair, too: the number of its first call, and the block of instructions for its calls. The first
    range begins at 0. Each block must end the program. A process that makes a system call of
    another architecture is killed. Raises ValueError if the program is too long for the kernel.
    """
    program: list[Instruction] = []
    for audit, ranges in architectures:
        body = [(LOAD, 0, 0, NUMBER), *_search(ranges)]
        program += [
            (LOAD, 0, 0, ARCHITECTURE),
            (JUMP_EQUAL, 1, 0, audit),
            (JUMP, 0, 0, len(body)),
            *body,
        ]
    program.append((RETURN, 0, 0, KILL_PROCESS))
    if len(program) > _MOST:
        raise ValueError(f"the filter has {len(program)} instructions, the kernel takes {_MOST}")
    return b"".join(struct.pack("HBBI", *instruction) for instruction in program)


def _search(ranges: list[tuple[int, Block]]) -> list[Instruction]:
    if len(ranges) == 1:
        return list(ranges[0][1])
    middle = len(ranges) // 2
    left, right = _search(ranges[:middle]), _search(ranges[middle:])
    if len(left) <= _FAR:
        return [(JUMP_GREATER_EQUAL, len(left), 0, ranges[middle][0]), *left, *right]
    far = [(JUMP_GREATER_EQUAL, 0, 1, ranges[middle][0]), (JUMP, 0, 0, len(left))]
    return [*far, *left, *right]


def syscall_ranges(
    by_number: dict[int, Block], newest: int, default: Block, beyond: Block
) -> list[tuple[int, Block]]:
    """Return the ranges of system calls that have the same block of instructions.

    `by_number` has the blocks of certain calls. Other calls up to `newest` get the block `default`,
    and those above `newest` get `beyond`.
    """
    edges = {0, newest + 1, *by_number, *(number + 1 for number in by_number)}
    found: list[tuple[int, Block]] = []
    for number in sorted(edges):
        block = by_number.get(number, default if number <= newest else beyond)
        if not found or found[-1][1] != block:
            found.append((number, block))
    return found
