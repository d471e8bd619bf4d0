"""A user who types random commands about volumes, also during faults, and follows `shoal why`."""

import contextlib
import copy
import json
import random
import re
import shlex
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from tests.support import lab_faults
from tests.support.lab_volumes import stack
from tests.support.lab_volumes.judge import UNSURE, Json, Judge

REMEDIES_MAX = 10  # after this many, every service must run again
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
        ]

    def work(self, count: int) -> None:
        """Do `count` things, and remove the stack. Raises LabError if the promise is broken."""
        acts = [*self._commands, self._move, self._set_home, self._drain, self._join_again]
        acts += [self._disturb, self._outage] * 3 + [self._restore_cluster]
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

    def _do(self, act: Act) -> None:
        self._say(act.__name__.strip("_").replace("_", " "))
        act()
        self._judge.check()

    # Changes of the compose file

    def _update(self) -> None:
        with self._edited() as entry:
            entry.version += 1

    def _rename(self) -> None:
        with self._edited(self._rng.choice(["--prune", "--no-prune"])) as entry:
            entry.name = f"{entry.name.partition('-')[0]}-{self._rng.randrange(100, 1000)}"

    def _set_replicas(self) -> None:
        with self._edited() as entry:
            entry.replicas = self._rng.choice([n for n in (1, 2, 3) if n != entry.replicas])

    def _constrain(self) -> None:
        with self._edited() as entry:
            entry.node = "" if entry.node else self._any().name

    def _label(self) -> None:
        with self._edited() as entry:
            entry.label = self._rng.choice([one for one in LABELS if one != entry.label])

    @contextlib.contextmanager
    def _edited(self, *options: str) -> Iterator[stack.Entry]:
        """Deploy the change of a service within this context. Undo it if it is refused."""
        before = copy.deepcopy(self._entries)
        entry = self._entries[self._rng.choice(["db", "db", "web", "worker"])]
        yield entry
        self._say(f"    {entry}")
        if not self._deploy(*options):
            self._entries = before

    def _deploy(self, *options: str) -> bool:
        judge = self._judge
        tree = stack.compose(self._name, self._entries, judge.witness.directory, judge.backups)
        (file := judge.directory / "compose.yaml").write_text(json.dumps(tree))
        command = "stack", "deploy", "--detach", "--resolve-image=never", f"--file={file}"
        return judge.type(*command, *options, self._name).returncode == 0

    def _recreate(self) -> None:
        self._judge.type("stack", "rm", self._name)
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
            if unused.returncode == 0 and unused.stdout:
                judge.shoal("volume", "rm", *unused.stdout.split(), on=machine)
        else:
            self._say(f"    {machine.api.post('/v1.41/volumes/prune')}")
        for name, ledger in judge.ledgers.items():
            if not judge.users(name):
                ledger.deleted(judge.copies(name).values())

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
        done = self._judge.type("volume", "move", volume, to.name)
        if done.returncode and f"volume rm {volume}" in done.stdout and to is not self._away:
            self._judge.type("volume", "rm", volume, on=to)  # an earlier copy is in the way
            self._judge.check()
            self._judge.type("volume", "move", volume, to.name)

    def _back_up(self) -> None:
        job = f"{self._service('db')}-backup"
        self._judge.type("service", "update", "--detach", "--no-resolve-image", "--force", job)

    def _restore(self) -> None:
        to = self._rng.choice([[], *(["--to", one.name] for one in self._working())])
        self._judge.type("volume", "restore", self._service("db"), *to)

    def _set_home(self) -> None:
        """Choose any copy, also one that was set aside."""
        found = [key for volume in self._judge.ledgers for key in self._judge.copies(volume)]
        if found:
            machine, name = self._rng.choice(found)
            self._judge.type("volume", "set-home", name, machine)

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
        """Remove a copy that was set aside, as a move and a restore suggest."""
        working = self._working()
        found = [
            (machine, name)
            for volume in self._judge.ledgers
            for machine, name in self._judge.copies(volume)
            if name != volume and self._cluster.machine(machine) in working
        ]
        if found:
            machine, name = self._rng.choice(found)
            self._judge.type("volume", "rm", name, on=self._cluster.machine(machine))

    # Remedies

    def _follow_why(self) -> None:
        """Follow the first remedy of the first problem. If nothing else is wrong, it must work."""
        problems = self._judge.problems()
        if not problems:
            return
        problem = min(problems, key=lambda one: (one["Kind"] == "node", one["Severity"] != "error"))
        self._say(f"    why: {problem['Name']}: {problem['Text']}; do: {problem['Remedy']}")
        ways = problem["Remedy"].split("; or ")
        # A machine that is away cannot be started yet.
        remedy = next((way for way in ways if not re.match(r"start m\d", way)), "")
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
        """Follow `why` until all services run, and let each task start once more."""
        self._say("-- at the end")
        for entry in self._entries.values():
            entry.node = ""
            entry.version += 1
        self._deploy()
        self._judge.check()
        for _ in range(REMEDIES_MAX):
            if not self._judge.waiting():
                return
            self._do(self._follow_why)
        raise LabError(f"{REMEDIES_MAX} remedies of `why` do not start {self._judge.waiting()}")

    # Faults, and changes of the cluster

    def _disturb(self) -> None:
        """Let a short fault begin during a command."""
        name = self._rng.choice(sorted(lab_faults.FAULTS))
        after_s, lasts_s = self._rng.uniform(0, 1.2), self._rng.choice(lab_faults.LASTS_S)
        acts = [self._move, self._move, self._restore, self._set_home, self._rename, self._update]

        def cause(machine: Machine) -> None:
            time.sleep(after_s)
            self._say(f"{machine.name}: {name}, for {lasts_s:g} s")
            with lab_faults.FAULTS[name](machine):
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
        with self._without(self._holder()) as machine, lab_faults.FAULTS[name](machine):
            self._say(f"{machine.name}: {name}")
            wait_until(lambda: machine.name in self._judge.down(), f"{machine.name} is down", 30)
            self._judge.check()
            if name == "cable cut":
                self._prune(machine)
            self._do(self._rng.choice(self._commands + urgent * 3))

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
        """Let a machine with files leave and join. Its old node is removed before or afterwards."""
        removes_first = self._rng.random() < 0.5
        with self._without(self._holder()) as machine:
            old = _node_id(machine)
            if machine in self._managers:
                self._insist("node", "demote", old)
                wait_until(lambda: not _is_manager(machine), f"{machine.name} is a worker", 30)
            self._insist("swarm", "leave", "--force", on=machine)
            wait_until(lambda: machine.name in self._judge.down(), f"{machine.name} is down", 30)
            self._prune(machine)
            if removes_first:
                self._insist("node", "rm", "--force", old)
            role = "manager" if machine in self._managers else "worker"
            self._cluster.join(machine, role, via=self._judge.via)
        if not removes_first:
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
            self._insist("node", "promote", machine.name)
            wait_until(lambda one=machine: _is_manager(one), f"{machine.name} is a manager", 30)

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
        return f"{self._name}_{self._rng.choice(['data', 'data', 'uploads'])}"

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
            lines += [f"{volume}: {ledger.consent}"]
            lines += [f"  writer {writer}" for writer in list(ledger.writers.values())[-8:]]
            for (machine, name), files in self._judge.copies(volume).items():
                lines.append(f"  {name} on {machine}: {dict(list(files.items())[-6:])}")
        return "\n".join(lines)


def _node_id(machine: Machine) -> str:
    return str(machine.api.get("/info")["Swarm"]["NodeID"])


def _is_manager(machine: Machine) -> bool:
    return bool(machine.api.get("/info")["Swarm"]["ControlAvailable"])
