"""A user who types random commands about volumes, also during faults, and follows `shoal why`."""

import contextlib
import copy
import json
import random
import re
import shlex
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from tests.support.finders.lab_volumes import stack
from tests.support.finders.lab_volumes.judge import UNSURE, Json, Judge
from tests.support.lab import faults

REMEDIES_MAX = 10  # after this many, every service must run again, without problems
REPLICAS = (0, 1, 1, 2, 2, 3, None)
LABELS = ("", "", "home", "home", "anywhere", "per-node", "shared")
# A command in a remedy ends at a sign of punctuation, or where the sentence goes on.
_COMMAND = re.compile(r"\bshoal ([a-z].*?)(?=[;,]|\.\s| \(| and | or |$)")

Act = Callable[[], None]


class VolumeUser:
    """Works with the stack `name`, on a cluster whose first `managers` machines are managers."""

    def __init__(
        self,
        cluster: Cluster,
        managers: int,
        name: str,
        rng: random.Random,
        say: Callable[[str], None],
    ) -> None:
        self._cluster = cluster
        self._managers = cluster.machines[:managers]
        self._name = name
        self._seeds = rng
        self._rng = random.Random(rng.random())
        self._say = say
        self._judge = Judge(cluster, name, say)
        self._entries = stack.first_entries()
        self._away: Machine | None = None  # the machine that has a fault

    @property
    def _commands(self) -> list[Act]:
        return [
            *(self._update, self._rename, self._set_replicas, self._constrain, self._label),
            *(self._scale, self._prune, self._recreate, self._remove_copy, self._back_up),
            *(self._move, self._restore, self._set_home, self._forget, self._follow_why),
            *(self._reshape, self._roll_back, self._remove_service, self._undo, self._start_anew),
        ]

    def work(self, count: int) -> tuple[int, int]:
        """Do `count` things, and remove the stack. Raises LabError if the promise is broken.

        Return the numbers of commands and of acknowledged records.
        """
        acts = [*self._commands, self._move, self._drain, self._join_again, self._lose_disk]
        acts += [self._disturb] * 3 + [self._outage] * 2 + [self._restore_cluster]
        order = [act for _ in range(0, count, len(acts)) for act in self._shuffled(acts)]
        try:
            self._deploy()
            self._judge.check()
            self._back_up()
            for number, act in enumerate(order[:count], 1):
                # Choices depend on timing. With a generator for each act, later ones stay the same.
                self._rng = random.Random(self._seeds.random())
                self._judge.via = self._rng.choice(self._managers)
                self._say(f"-- {number}")
                self._do(act)
                if self._judge.waiting() and self._rng.random() < 0.6:
                    self._do(self._follow_why)
            self._recover()
            self._clean_up()
        except LabError as error:
            raise LabError(f"{error}\n{self._describe()}") from error
        finally:
            self._judge.witness.close()
        ledgers = self._judge.ledgers.values()
        return self._judge.commands, sum(sum(one.acknowledged.values()) for one in ledgers)

    def _do(self, act: Act) -> None:
        self._say(act.__name__.strip("_").replace("_", " "))
        act()
        self._judge.check()

    # Changes of the compose file

    def _update(self) -> None:
        if self._rng.random() < 0.3:
            self._force(self._service(self._role()))
            return
        with self._edited() as entry:
            entry.version += 1

    def _rename(self) -> None:
        with self._edited(self._rng.choice(["--prune", "--no-prune"])) as entry:
            entry.name = f"{entry.name.partition('-')[0]}-{self._rng.randrange(100, 1000)}"

    def _set_replicas(self) -> None:
        with self._edited() as entry:
            entry.replicas = self._rng.choice([n for n in REPLICAS if n != entry.replicas])

    def _constrain(self) -> None:
        with self._edited() as entry:
            constraint = self._rng.choice(["==", "==", "!="]) + self._any().name
            entry.constraint = "" if entry.constraint else constraint

    def _reshape(self) -> None:
        with self._edited() as entry:
            match self._rng.choice(["spread", "other volume", "drop"]):
                case "spread":
                    entry.most, entry.replicas = 1 - entry.most, 2
                case "other volume":
                    first = stack.first_entries()[entry.name.partition("-")[0]]
                    entry.volume = "logs" if entry.volume == first.volume else first.volume
                case _:
                    entry.is_dropped = True

    def _label(self) -> None:
        with self._edited() as entry:
            entry.label = self._rng.choice([one for one in LABELS if one != entry.label])

    @contextlib.contextmanager
    def _edited(self, *options: str) -> Iterator[stack.Entry]:
        """Deploy the change of a service within this context. Undo it if it is refused."""
        before = copy.deepcopy(self._entries)
        entry = self._entries[self._role()]
        entry.is_dropped = False
        yield entry
        self._say(f"    {entry}")
        if not self._deploy(*options):
            self._entries = before

    def _deploy(self, *options: str) -> bool:
        judge = self._judge
        tree = stack.compose(self._name, self._entries, judge.witness.directory, judge.backups)
        (file := judge.directory / "compose.yaml").write_text(json.dumps(tree))
        command = "stack", "deploy", "--detach", "--resolve-image=never", f"--file={file}"
        # docker does not print the warnings for a service that it creates.
        is_known = all(self._service(role) in judge.services() for role in self._entries)
        if is_known and self._rng.random() < 0.25:
            words = "docker", *command[:-1], f"--compose-file={file}", self._name
            return judge.type(*words).returncode == 0
        return judge.type(*command, "--accept-losses", *options, self._name).returncode == 0

    def _recreate(self) -> None:
        self._judge.type("stack", "rm", self._name)
        self._deploy()

    def _start_anew(self) -> None:
        judge = self._judge
        done = judge.type("stack", "rm", "--volumes", self._name)
        if done.returncode == 0 and (left := [c for v in judge.ledgers for c in judge.copies(v)]):
            raise LabError(f"`stack rm --volumes` has ended with 0, and has left {left}")
        self._deploy()

    def _roll_back(self) -> None:
        whole, one = ("stack", self._name), ("service", self._service(self._role()))
        kind, name = self._rng.choice([whole, one])
        self._judge.type(kind, "rollback", "--detach", name)

    def _remove_service(self) -> None:
        """Remove the services that a rename has left, or else any one until the next deployment."""
        renamed = sorted(self._judge.services().keys() - set(map(self._service, self._entries)))
        self._judge.type("service", "rm", *(renamed or [self._service(self._role())]))
        self._judge.check()
        self._deploy()

    # Other commands

    def _scale(self) -> None:
        service = self._service(self._rng.choice(["db", "db", "web"]))
        for replicas in self._rng.choice([(0, 1), (0, 2), (2, 1), (3,), (1,)]):
            self._judge.type("service", "scale", "--detach", f"{service}={replicas}")
            self._judge.check()

    def _prune(self, machine: Machine | None = None) -> None:
        """Clean up on a machine, while services may be scaled to 0."""
        judge = self._judge
        machine = machine or self._rng.choice(self._working())
        judge.type("system", "prune", "--force", "--volumes", on=machine)
        way = self._rng.choice(["all", "dangling", "old client"])
        self._say(f"{machine.name}: prune volumes: {way}")
        if way == "all":
            judge.type("volume", "prune", "--all", "--force", on=machine)
        elif way == "dangling":
            unused = judge.shoal("volume", "ls", "-q", "--filter=dangling=true", on=machine)
            if names := [line for line in unused.stdout.splitlines() if " " not in line]:
                judge.shoal("volume", "rm", *names, on=machine)
        else:
            self._say(f"    {machine.api.post('/v1.41/volumes/prune')}")
        for name, ledger in judge.ledgers.items():
            if not judge.users(name):
                ledger.deleted(judge.usable(name))

    def _drain(self) -> None:
        machine = self._holder()
        self._judge.type("node", "drain", machine.name)
        self._judge.check()
        self._prune(machine)
        self._judge.check()
        self._do(self._rng.choice(self._commands))
        self._insist("node", "activate", machine.name)

    def _move(self) -> None:
        volume = self._volume()
        others = [one for one in self._cluster.machines if one is not self._holder(volume)]
        to = self._rng.choice(others)
        move = ["volume", "move", volume, to.name]
        done = self._judge.type(*move)
        if done.returncode and "--from" in done.stdout:
            move += ["--from", self._holder(volume).name]
            done = self._judge.type(*move)
        if done.returncode and f"has a volume {volume} already" in done.stdout:
            self._judge.type("volume", "rm", "--node", to.name, volume)
            self._judge.check()
            self._judge.type(*move)

    def _back_up(self) -> None:
        self._force(f"{self._service('db')}-backup")

    def _force(self, name: str) -> None:
        self._judge.type("service", "update", "--detach", "--no-resolve-image", "--force", name)

    def _restore(self) -> None:
        if not (self._judge.backups / f"{self._name}_{self._entries['db'].volume}").exists():
            self._do(self._back_up)
        to = self._rng.choice([[], *(["--to", one.name] for one in self._working())])
        self._judge.type("volume", "restore", self._service("db"), *to)

    def _set_home(self) -> None:
        """Choose any copy, also one that was set aside."""
        if found := self._copies():
            self._choose(*self._rng.choice(found))

    def _undo(self) -> None:
        """Move or restore, and go back to a copy that this has set aside."""
        before = self._copies()
        self._rng.choice([self._move, self._restore])()
        self._judge.check()
        if found := [one for one in self._copies() if one not in before and "." in one[1]]:
            self._choose(*self._rng.choice(found))

    def _choose(self, machine: str, name: str) -> None:
        volume = name.partition(".")[0]
        is_plain = name == volume or self._rng.random() < 0.3
        self._judge.type("volume", "set-home", volume, machine, *["--copy", name] * (not is_plain))

    def _forget(self) -> None:
        volume = self._volume()
        names = [one["Spec"]["Name"] for one in self._judge.users(volume)]
        stops = bool(names) and self._away is None
        if stops:
            self._judge.type("service", "scale", "--detach", *(f"{name}=0" for name in names))
            self._judge.check()
            self._prune()
            self._judge.check()
        self._judge.type("volume", "forget", volume)
        if stops:
            self._deploy()

    def _remove_copy(self) -> None:
        """Try to remove any copy, on its machine or through a manager."""
        if not (found := self._copies()):
            return
        hostname, name = self._rng.choice(found)
        machine, judge = self._cluster.machine(hostname), self._judge
        if machine is not self._away and self._rng.random() < 0.3:
            done = judge.type("volume", "rm", name, on=machine)
        else:
            where = self._rng.choice([["--node", hostname]] * 2 + [["--all-nodes"]])
            done = judge.type("volume", "rm", *where, name)
        if done.returncode == 0 and (hostname, name) in self._copies() and "." in name:
            raise LabError(f"`volume rm` has ended with 0, and has left {name} on {hostname}")

    # Remedies

    def _follow_why(self) -> None:
        """Follow the first remedy of the first problem. If nothing else is wrong, it must work."""
        problems = self._judge.problems()
        if not problems:
            return
        problem = min(problems, key=lambda one: (one["Kind"] == "node", one["Severity"] != "error"))
        self._say(f"    why: {problem['Name']}: {problem['Text']}; do: {problem['Remedy']}")
        ways = re.split(r"[;,] or ", problem["Remedy"])
        # A machine that is away cannot be started yet, and reading logs changes nothing.
        remedy = next((way for way in ways if "shoal" in way and " logs " not in way), "")
        commands = _COMMAND.findall(remedy)
        if not commands and (label := re.search(r"shoal\.volumes[:=] ?([a-z-]+)", remedy)):
            for entry in self._entries.values():
                if problem["Name"] == f"{self._name}_{entry.name}":
                    entry.label = label[1]
            self._deploy()
        for command in commands:
            self._follow(command, problem)

    def _follow(self, command: str, problem: Json) -> None:
        words = shlex.split(command.replace("NODE", self._rng.choice(self._working()).name))
        if words[:2] in (["service", "update"], ["service", "scale"]):
            words.insert(2, "--detach")
        if words[:2] == ["service", "update"]:
            words.insert(2, "--no-resolve-image")
        done = self._judge.type(*words)
        is_excused = "NODE" in command or self._away is not None or UNSURE.search(done.stdout)
        if done.returncode and not is_excused and problem in self._judge.problems():
            raise LabError(f"the remedy of `why` fails: shoal {command}: {done.stdout}")

    def _recover(self) -> None:
        """Let each task start once more, and follow `why` until it has nothing to say."""
        self._say("-- at the end")
        for entry in self._entries.values():
            entry.constraint, entry.is_dropped = "", False
            entry.version += 1
        self._deploy()
        self._judge.check()
        for _ in range(REMEDIES_MAX):
            if not self._judge.waiting() and not self._judge.problems():
                return
            self._do(self._follow_why)
        raise LabError(f"{REMEDIES_MAX} remedies of `why` leave {self._judge.problems()}")

    # Faults, and changes of the cluster

    def _disturb(self) -> None:
        """Let a short fault begin during a command."""
        name = self._rng.choice(sorted(faults.FAULTS))
        after_s, lasts_s = self._rng.uniform(0, 1.2), self._rng.choice(faults.LASTS_S)
        acts = [self._move, self._move, self._restore, self._set_home, self._rename, self._update]

        def cause(machine: Machine) -> None:
            time.sleep(after_s)
            self._say(f"{machine.name}: {name}, for {lasts_s:g} s")
            with faults.FAULTS[name](machine):
                time.sleep(lasts_s)

        with self._without(self._any()) as machine, ThreadPoolExecutor(1) as thread:
            self._judge.is_disturbed = True
            fault = thread.submit(cause, machine)
            self._rng.choice(acts)()
            fault.result()
        self._judge.is_disturbed = False

    def _outage(self) -> None:
        """Type commands while a machine with files is down."""
        name = self._rng.choice(["power off", "cable cut", "daemon killed"])
        urgent = [self._restore, self._forget, self._set_home, self._follow_why]
        with self._without(self._holder()) as machine, faults.FAULTS[name](machine):
            self._say(f"{machine.name}: {name}")
            wait_until(lambda: machine.name in self._judge.down(), f"{machine.name} is down", 30)
            time.sleep(self._rng.choice([0, 11]))  # before or after its tasks are given up
            self._judge.check()
            if name == "cable cut":
                self._prune(machine)
            self._do(self._rng.choice(self._commands + urgent * 3))
        if machine in self._managers:  # `why` may have advised to demote it
            self._promote(machine)

    def _lose_disk(self) -> None:
        """Let a machine with files come back from a power failure without its volumes."""
        with self._without(self._holder()) as machine, faults.FAULTS["power off"](machine):
            self._say(f"{machine.name}: power off, and its volumes are lost")
            self._judge.catch_up()
            for directory in (machine.state_dir / "volumes").glob(f"{self._name}_*"):
                shutil.rmtree(directory)
            for name, ledger in self._judge.ledgers.items():
                ledger.lost(self._judge.usable(name))
            wait_until(lambda: machine.name in self._judge.down(), f"{machine.name} is down", 30)

    @contextlib.contextmanager
    def _without(self, machine: Machine) -> Iterator[Machine]:
        """Send no command to `machine` within this context, and wait for it afterwards."""
        if len(self._managers) < 3 and machine in self._managers:
            machine = self._cluster.machines[-1]  # the others would have no quorum
        self._away = machine
        self._judge.via = self._rng.choice([one for one in self._managers if one is not machine])
        yield machine
        self._away = None
        self._wait_whole()

    def _join_again(self) -> None:
        """Let a machine with files leave and join. Its old node is removed at any time."""
        removal = self._rng.choice(["while it runs", "while it is away", "later", "later"])
        with self._without(self._holder()) as machine:
            old = _node_id(machine)
            if machine in self._managers:
                self._insist("node", "demote", old)
                wait_until(lambda: not _is_manager(machine), f"{machine.name} is a worker", 30)
            if removal == "while it runs":
                self._insist("node", "rm", "--force", old)
            self._insist("swarm", "leave", "--force", on=machine)
            wait_until(lambda: machine.name in self._judge.down(), f"{machine.name} is down", 30)
            self._prune(machine)
            if removal == "while it is away":
                self._insist("node", "rm", "--force", old)
            role = "manager" if machine in self._managers else "worker"
            self._cluster.join(machine, role, via=self._judge.via)
        if removal == "later":
            self._judge.check()
            self._do(self._follow_why)
            self._remove_lost_nodes()

    def _restore_cluster(self) -> None:
        """Back up the cluster, change where files are, lose the only manager, and restore it."""
        judge, manager = self._judge, self._judge.via
        others = [one for one in self._managers if one is not manager]
        for machine in others:
            self._insist("node", "demote", machine.name)
            wait_until(lambda one=machine: not _is_manager(one), f"{machine.name} is a worker", 30)
        self._wait_whole()
        key, backup = judge.directory / "key", judge.directory / "cluster.backup"
        key.write_text(re.findall(r"\S{30,}", self._insist("swarm", "backup-key"))[0])
        backup.unlink(missing_ok=True)
        self._insist("swarm", "backup", f"--output={backup}")
        warned, entries = set(judge.warned), copy.deepcopy(self._entries)
        for act in self._rng.sample([self._move, self._restore, self._set_home, self._forget], 2):
            self._do(act)
        judge.shoal("swarm", "leave", "--force")
        restore = "swarm", "restore", f"--key-file={key}", f"--advertise-addr={manager.ip}"
        self._insist(*restore, str(backup))
        judge.warned |= warned
        self._entries = entries
        self._wait_whole()
        judge.check()
        self._remove_lost_nodes()
        for machine in others:
            self._promote(machine)

    def _promote(self, machine: Machine) -> None:
        def is_member() -> bool:
            # A machine that was demoted while it was away still takes itself for a manager.
            status = self._judge.get(f"/nodes/{_node_id(machine)}").get("ManagerStatus") or {}
            return status.get("Reachability") == "reachable" and _is_manager(machine)

        self._insist("node", "promote", machine.name)
        wait_until(is_member, f"{machine.name} is a manager", 30)

    def _remove_lost_nodes(self) -> None:
        present = set(map(_node_id, self._cluster.machines))
        for node in self._judge.nodes():
            if node["ID"] not in present:
                self._insist("node", "rm", "--force", node["ID"])

    def _wait_whole(self) -> None:
        wait_until(lambda: not self._judge.down(), "all machines are ready", 60, 0.2)

    # Helpers

    def _insist(self, *words: str, on: Machine | None = None) -> str:
        """Repeat a command that chooses no files until it works, and return its output."""
        outputs = []

        def works() -> bool:
            done = self._judge.shoal(*words, on=on)
            outputs.append(done.stdout)
            return done.returncode == 0

        wait_until(works, f"shoal {shlex.join(words)}", 30, 1)
        return outputs[-1]

    def _shuffled(self, acts: list[Act]) -> list[Act]:
        return self._rng.sample(acts, len(acts))

    def _any(self) -> Machine:
        return self._rng.choice(self._cluster.machines)

    def _working(self) -> list[Machine]:
        return [one for one in self._cluster.machines if one is not self._away]

    def _volume(self) -> str:
        return f"{self._name}_{self._entries[self._role()].volume}"

    def _role(self) -> str:
        return self._rng.choice(["db", "db", "db", "web", "worker"])

    def _copies(self) -> list[tuple[str, str]]:
        """Return the machine and the name of each copy."""
        return [key for volume in self._judge.ledgers for key in self._judge.copies(volume)]

    def _service(self, role: str) -> str:
        return f"{self._name}_{self._entries[role].name}"

    def _holder(self, volume: str = "") -> Machine:
        """Return the machine on which the last writer of a volume has started."""
        writers = list(self._judge.ledgers[volume or self._volume()].writers.values())
        return self._cluster.machine(writers[-1].node) if writers else self._any()

    def _clean_up(self) -> None:
        self._insist("stack", "rm", self._name)

        def is_empty(machine: Machine) -> bool:
            for volume in machine.api.get("/volumes")["Volumes"] or ():
                machine.api.delete(f"/volumes/{volume['Name']}")
            return not any((machine.state_dir / "volumes").glob("*/*"))

        for machine in self._cluster.machines:
            wait_until(lambda one=machine: is_empty(one), f"{machine.name} has no volumes", 40, 0.1)

    def _describe(self) -> str:
        """Return the copies and the last writers as text, and print what the cluster says."""
        with contextlib.suppress(LabError):
            for command in ("volume homes", "why", f"stack ps --no-trunc {self._name}"):
                self._judge.shoal(*command.split())
        lines = []
        for volume, ledger in self._judge.ledgers.items():
            lines += [f"{volume}: {ledger.consents}"]
            lines += [f"  writer {writer}" for writer in list(ledger.writers.values())[-8:]]
            for (machine, name), files in self._judge.copies(volume).items():
                lines.append(f"  {name} on {machine}: {dict(list(files.items())[-6:])}")
        return "\n".join(lines)


def _node_id(machine: Machine) -> str:
    return str(machine.api.get("/info")["Swarm"]["NodeID"])


def _is_manager(machine: Machine) -> bool:
    return bool(machine.api.get("/info")["Swarm"]["ControlAvailable"])
