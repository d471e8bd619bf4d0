#!/usr/bin/env bash
# Runs a command with only the CPU time that nothing else wants: when_idle.sh COMMAND...
#
# A low priority is not enough. The kernel first shares CPU time between sessions (autogroups), and each daemon of a
# lab has its own. So the command gets a session with the lowest weight. Ctrl-C does not reach that session, so the
# command is terminated when `setsid` ends.
set -euo pipefail

lower='[ ! -e /proc/self/autogroup ] || echo 19 >/proc/self/autogroup; exec chrt --idle 0 "$@"'
exec setsid --fork --wait setpriv --pdeathsig TERM sh -ec "$lower" sh "$@"
