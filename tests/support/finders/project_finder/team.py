"""Carries out the steps of a sequence. A step that makes no sense where it stands does nothing.

start TRAIT...            the kind of project and team; the first step
edit WHO FILE             pull, write FILE, and commit; `remove` and `release` (a new tag) likewise
add WHO FILE              commit FILE as it is in the checkout; `untrack` is `git rm --cached`
rename WHO NAME...        commit new names for services, paths, volumes or a target
write WHO FILE            write FILE without a commit
run WHO FILE...           a local run leaves these files
pull WHO, clean WHO       get the last commit; remove all that is in no commit, but the env files
env WHO NAME, env WHO -NAME   change or remove a line of production's env file
copy-env WHO FROM         get the env files of FROM
dev-env WHO               write a .env for development
app VERB FILE             the application does write, replace, delete, copy or move
download WHO MOUNT        `stack cp` from a service; `upload WHO FILE` is the other direction
deploy WHO [no-TRAIT] [shell=NAME] [fail] [guard]   `guard` is --rollback-on-failure
choose WHO SIDE           deploy with the flags that choose a side for each conflict
rollback WHO [to=N], set WHO NAME, unset WHO NAME, restart WHO, docker SERVICE

After a refusal, a command with +yes is repeated with --accept-losses, and one with +keep with the
other flags that were printed.
"""

import dataclasses
import inspect
import itertools
import posixpath
import re
import shlex
import shutil
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from common.model.deployment import Deployment
from common.model.service import Service
from manager.deployments import history
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.command import Result
from tests.support.cluster.registry import Program
from tests.support.finders.project_finder import variables
from tests.support.finders.project_finder.checkouts import Checkout, Commit
from tests.support.finders.project_finder.facts import ACCEPT, Broken, Command, Production, names
from tests.support.finders.project_finder.judge import APPLICATION, Judge, Outcome
from tests.support.finders.project_finder.production import Observer
from tests.support.finders.project_finder.project import FIRST_FILES, STACK, Layout
from tests.support.finders.project_finder.stops import Reasons

_OFFLINE = ("--resolve-image", "never")
_PRINTED_FLAG = re.compile(
    r"--(?:keep-files|keep-env|trust-env|overwrite-env|accept-losses)"
    r"|--(?:path|rename-volume) (?:'[^']+'|[\w./:-]+=[\w./:-]*\w)"
)
_TRIES_MAX = 4
_CRASHES = Program(exits_after_s=0, exit_code=1)


class Team:
    def __init__(self, cluster: SimulatedCluster, traits: Iterable[str], log: list[str]):
        self._cluster = cluster
        self._log = log
        self._counter = itertools.count(1)
        self._observer = Observer(cluster)
        layout = Layout(frozenset(traits))
        self._judge = Judge(layout)
        self._has_ci_chosen_options = False
        self._checkouts = {}
        for owner in ("ann", "bob", "ci"):
            is_export = owner == "ci" and "export" in layout.traits
            has_git = "git" in layout.traits and not is_export
            directory = cluster.project / owner
            self._checkouts[owner] = Checkout(owner, directory, has_git, Commit(layout, {}))
        ann = self._checkouts["ann"]
        first_files = [*FIRST_FILES]
        if "readme" in layout.traits:
            first_files.append("uploads/README")
        self._publish(ann, layout, {name: self._text("ann") for name in first_files})
        for checkout in self._checkouts.values():
            checkout.pull(self._head)
        for name in ("API_KEY", "DB_URL", "TOKEN", "MASTER"):
            self._env(ann, name)

    async def step(self, line: str) -> None:
        self._log.append(line)
        verb, *words = line.split()
        act = getattr(self, f"_{verb.replace('-', '_')}")
        subject = words[0] if verb in ("app", "docker") else self._checkouts[words[0]]
        if inspect.iscoroutinefunction(act):
            await act(subject, *words[1:])
        else:
            act(subject, *words[1:])

    def _text(self, author: str) -> str:
        return f"{author}-{next(self._counter)}"

    # Checkouts

    def _publish(self, checkout: Checkout, layout: Layout, files: dict[str, str]) -> None:
        self._head = checkout.publish(layout, files)
        if checkout.has_git:
            self._judge.files.ever_in_git |= files.keys()

    def _commit(self, checkout: Checkout, changes: dict[str, str | None], **layout: object) -> None:
        files = {name: text for name, text in (self._head.files | changes).items() if text}
        checkout.pull(self._head)
        self._publish(checkout, dataclasses.replace(self._head.layout, **layout), files)  # type: ignore[arg-type]

    def _edit(self, checkout: Checkout, name: str) -> None:
        self._commit(checkout, {name: self._text(checkout.owner)})

    def _remove(self, checkout: Checkout, name: str) -> None:
        checkout.private.pop(name, None)
        if name in self._head.files:
            self._commit(checkout, {name: None})

    def _add(self, checkout: Checkout, name: str) -> None:
        if file := checkout.files().get(name):
            self._commit(checkout, {name: file.text})

    def _untrack(self, checkout: Checkout, name: str) -> None:
        if text := self._head.files.get(name):
            self._remove(checkout, name)
            checkout.write(name, text, is_leftover=False)

    def _release(self, checkout: Checkout) -> None:
        self._commit(checkout, {}, tag=str(next(self._counter) + 1))

    def _rename(self, checkout: Checkout, *first_names: str) -> None:
        self._commit(checkout, {}, renamed=self._head.layout.renamed ^ set(first_names))

    def _write(self, checkout: Checkout, name: str) -> None:
        checkout.write(name, self._text(checkout.owner), is_leftover=False)

    def _run(self, checkout: Checkout, *files: str) -> None:
        for name in files:
            header = "SQLite format 3\0" if name.endswith(".db") else ""
            checkout.write(name, header + self._text("local-run"), is_leftover=True)

    def _pull(self, checkout: Checkout) -> None:
        checkout.pull(self._head)

    def _clean(self, checkout: Checkout) -> None:
        checkout.private.clear()
        checkout.edits.clear()

    def _clone_if_ci(self, checkout: Checkout) -> None:
        if checkout.owner == "ci":
            self._clean(checkout)
            self._pull(checkout)
            if "job-directories" in checkout.layout.traits:
                checkout.move(checkout.directory.with_name(self._text("job")))

    def _env(self, checkout: Checkout, word: str) -> None:
        name = word.removeprefix("-")
        path = checkout.layout.env_file(name)
        if name == word:
            checkout.env_files.setdefault(path, {})[name] = self._text(checkout.owner)
        else:
            checkout.env_files.get(path, {}).pop(name, None)

    def _copy_env(self, checkout: Checkout, owner: str) -> None:
        files = self._checkouts[owner].env_files
        checkout.env_files = {path: dict(values) for path, values in files.items()}

    def _dev_env(self, checkout: Checkout) -> None:
        checkout.env_files[".env"] = {"API_KEY": self._text("development"), "DEBUG": "1"}

    # The application, and copies

    def _app(self, verb: str, name: str) -> None:
        path = self._observer.path_of(name)
        if path is None or not (path.exists() or verb == "write"):
            return
        other = path.with_name(f"old-{path.name}")
        if verb == "write" or name == "db.json":  # a mounted file can only be written
            path.parent.mkdir(exist_ok=True)
            path.write_text(self._text(APPLICATION))
        elif verb == "replace":
            other.write_text(self._text(APPLICATION))
            other.rename(path)
        elif verb == "copy":
            shutil.copy2(path, other)  # as `cp -a` does, with extended attributes
            return
        elif verb == "move":
            path.rename(other)
        else:
            path.unlink()
        self._judge.files.touched(self._observer.look().volume_of(name), name)

    def _download(self, checkout: Checkout, mount: str) -> None:
        for name, text in self._observer.look().files().items():
            file = checkout.files().get(name)
            if name.partition("/")[0] == mount and (file is None or file.text != text):
                checkout.write(name, text, is_leftover=True)

    def _upload(self, checkout: Checkout, name: str) -> None:
        path = self._observer.path_of(name)
        file = checkout.files().get(name)
        if path is None or file is None:
            return
        if name != "db.json":
            path.unlink(missing_ok=True)
        path.parent.mkdir(exist_ok=True)
        path.write_text(file.text)
        self._judge.files.touched(self._observer.look().volume_of(name), name)

    # Commands

    async def _deploy(self, checkout: Checkout, *words: str) -> None:
        await self._deploy_with(checkout, words, Command("deploy", checkout.owner))

    async def _deploy_with(
        self, checkout: Checkout, words: Sequence[str], command: Command
    ) -> None:
        is_first = not self._judge.releases
        if is_first and len(variables.offered_values(checkout)) < len(variables.NAMES):
            return
        self._clone_if_ci(checkout)
        options = []
        for trait, option in checkout.layout.options().items():
            if is_first or f"no-{trait}" not in words:
                options += option
        if "guard" in words:
            options.append("--rollback-on-failure")
        layout = checkout.layout
        if "fail" in words and not is_first:
            layout = dataclasses.replace(layout, tag=f"{layout.tag}-broken")
            self._cluster.registry.push(f"web:{layout.tag}", _CRASHES)
        checkout.save(layout)
        command.who = checkout.sender
        command.has_git = checkout.has_git
        if checkout.has_git:
            command.removed_in_git = checkout.commit.removed
        command.shell = {name: self._text("exported") for name in _values(words, "shell")}
        reasons = self._judge.reasons_to_stop_deploy(self._observer.look(), checkout)
        is_recalling = any(f"no-{trait}" in words for trait in checkout.layout.options())
        if is_recalling and not checkout.is_role:
            reasons.has_untrusted_options = self._has_ci_chosen_options
        line = ["deploy", *options, *_OFFLINE, "--message=", STACK]  # spares two calls of git
        if outcome := await self._insist(checkout, line, command, words, reasons):
            self._has_ci_chosen_options |= is_first and checkout.is_role
            self._judge.deployed(checkout, command, outcome)
            await self._check_visibility(checkout if not command.goes_back else None)

    async def _choose(self, checkout: Checkout, side: str, *words: str) -> None:
        self._clone_if_ci(checkout)
        now = self._observer.look()
        conflicts = self._judge.files.conflicts(now, checkout.files())
        if side == "volume":  # the flag acts only on a conflict, and such a file may have none
            conflicts = [one for one in conflicts if not self._judge.files.is_replaceable(now, one)]
        if not conflicts or checkout.layout != self._judge.current.layout:
            return
        command = Command("deploy", checkout.owner, sides=dict.fromkeys(conflicts, side))
        command.flags += [f"--conflict ./{checkout.layout.path(name)}={side}" for name in conflicts]
        await self._deploy_with(checkout, words, command)
        if command.output and self._judge.is_healthy:
            shown = (await self._shoal(checkout, ["why", STACK], {})).output
            for name in conflicts:
                if f"{checkout.layout.path(name)}=" in shown:
                    raise Broken("why shows a conflict after a flag has chosen", name)

    async def _rollback(self, checkout: Checkout, *words: str) -> None:
        deployments = history.list_deployments(self._cluster.view(), STACK)
        target = history.last_successful(deployments)
        line = ["rollback", STACK]
        for number in _values(words, "to"):
            good = history.successful_deployments(deployments)
            target = next((each for each in good if each.number == int(number)), None)
            line += ["--to", number]
        if target is None:
            return
        command = Command("rollback", checkout.owner, goes_back=True, names_target="--to" in line)
        now = self._observer.look()
        reasons = self._judge.reasons_to_stop_rollback(now, target.number, command)
        if other := history.last_other_release(deployments):
            further = self._judge.reasons_to_stop_rollback(now, other.number, command)
            reasons.with_keep_env = Reasons(moves_data=further.moves_data)
        if outcome := await self._insist(checkout, line, command, words, reasons):
            self._judge.rolled_back(command, outcome)
            await self._check_visibility()

    async def _set(self, checkout: Checkout, name: str, *words: str) -> None:
        text = self._text("set")
        line = ["set", STACK, f"{name}={text}"]
        if self._observer.is_only_in_project_file(name):  # a plain `set` would change it there
            line += ["--file", checkout.layout.env_file(name)]
        await self._change_variable(checkout, line, name, text, words)

    async def _unset(self, checkout: Checkout, name: str, *words: str) -> None:
        if self._judge.current.values[name].text is not None:
            await self._change_variable(checkout, ["unset", STACK, name], name, None, words)

    async def _change_variable(
        self, checkout: Checkout, line: list[str], name: str, text: str | None, words: Sequence[str]
    ) -> None:
        if not self._judge.releases:
            return
        command = Command("env set", checkout.owner)
        reasons = self._judge.reasons_to_stop_env_set()
        if outcome := await self._insist(
            checkout, ["env", *line, *_OFFLINE], command, words, reasons
        ):
            self._judge.set_variable(name, text, command, outcome)
            await self._check_visibility()

    async def _restart(self, checkout: Checkout) -> None:
        if not self._judge.is_healthy:
            return
        command = Command("restart", checkout.owner)
        if outcome := await self._insist(checkout, ["restart", STACK], command, (), Reasons()):
            self._judge.changed_nothing(command, outcome)
            await self._check_visibility()

    async def _docker(self, first_name: str) -> None:
        """Give a service another image and variable. Docker's command writes its own labels."""
        name = f"{STACK}_{self._judge.current.layout.name(first_name)}"
        if not self._judge.is_healthy or not self._cluster.view().find(Service, name=name):
            return
        before = self._observer.look()
        services = self._cluster.manager.api.services
        service = services.get(name)
        task = service.spec.task_template
        container = task.container_spec
        assert container is not None
        image = container.image.partition("-")[0] + self._text("-docker")
        env = (*container.env, f"BY_HAND_{next(self._counter)}=1")
        task = replace(task, container_spec=replace(container, image=image, env=env))
        labels = {"com.docker.stack.image": image, "com.docker.stack.namespace": STACK}
        spec = replace(service.spec, labels=labels, task_template=task)
        await services.update(service.id, service.version.index, spec)
        outcome = await self._outcome(before, self._deployments())
        self._judge.changed_nothing(Command("docker", "ann"), outcome)
        await self._check_visibility()

    async def _insist(
        self,
        checkout: Checkout,
        line: list[str],
        command: Command,
        words: Sequence[str],
        reasons: Reasons,
    ) -> Outcome | None:
        """Run `shoal stack LINE`, and follow its refusals. Return None if the user gives up.

        `reasons` are what the model sees that could justify a refusal.
        """
        before = self._observer.look()
        earlier = self._deployments()
        for _ in range(_TRIES_MAX):
            flags = shlex.split(" ".join(command.flags))
            answer = await self._shoal(
                checkout, ["stack", *line, "--detach", *flags], command.shell
            )
            if answer.exit_code == 0:
                command.output = answer.output
                return await self._outcome(before, earlier)
            if self._deployments() != earlier:
                raise Broken("a refused command has begun a deployment", answer.output)
            if "--keep-env" in command.flags and "no earlier release" in answer.output:
                return None
            if "--keep-env" in command.flags:
                reasons = reasons.with_keep_env or reasons
            if needless := reasons.needless(answer.output):
                raise Broken(f"{command.verb} stops needlessly", "\n".join(needless))
            printed = _PRINTED_FLAG.findall(answer.output)
            if not set(printed) - set(command.flags):
                raise Broken(f"{command.verb} is refused without a new flag", answer.output)
            added = _choose_flags(printed, command.flags, words)
            if not added:
                return None
            command.refusals += answer.output
            command.flags += added
        raise Broken(f"{command.verb} is refused again and again", command.refusals)

    async def _shoal(self, checkout: Checkout, words: list[str], shell: dict[str, str]) -> Result:
        checkout.directory.mkdir(exist_ok=True)
        exported = [f"{name}={value}" for name, value in shell.items()]
        self._log.append(f"    {checkout.owner}$ {shlex.join([*exported, 'shoal', *words])}")
        answer = await self._cluster.attempt(
            "", *words, caller=checkout.caller, env=shell, directory=checkout.directory
        )
        assert not self._cluster.crashes, self._cluster.crashes[0]
        self._log += [f"    {line}" for line in answer.output.splitlines()]
        return answer

    def _deployments(self) -> list[Deployment]:
        return history.list_deployments(self._cluster.view(), STACK)[::-1]

    async def _outcome(self, before: Production, earlier: list[Deployment]) -> Outcome:
        # A broken release restarts for ever, with longer pauses than this.
        has_settled = await self._cluster.settle(quiet_s=2, deadline_s=600)
        assert has_settled, "a deployment or update does not end"
        number = max((deployment.number for deployment in earlier), default=0)
        begun = [deployment for deployment in self._deployments() if deployment.number > number]
        after = self._observer.look()
        self._log += [
            f"    (deployment {each.number}: {each.state} {each.error})" for each in begun
        ]
        self._log.append(f"    (files: {after.files()}; variables: {after.env})")
        return Outcome(before, after, self._observer.stored_values(), begun)

    # Edits that were not applied

    async def _check_visibility(self, deployed_from: Checkout | None = None) -> None:
        judge = self._judge
        conflicts = judge.files.conflicts(self._observer.look(), judge.current.files)
        if not conflicts or not judge.is_healthy:
            return
        outputs = {"why": await self._shoal(self._checkouts["ann"], ["why", STACK], {})}
        if deployed_from is not None:
            line = ["stack", "plan", *_all_options(deployed_from), *_OFFLINE, STACK]
            outputs["plan"] = await self._shoal(deployed_from, line, {})
        for verb, answer in outputs.items():
            for name in conflicts:
                if not names(answer.output, posixpath.basename(name)):
                    raise Broken(f"{verb} does not show an edit that was not applied", name)


def _all_options(checkout: Checkout) -> list[str]:
    return list(itertools.chain(*checkout.layout.options().values()))


def _values(words: Sequence[str], key: str) -> list[str]:
    return [word.removeprefix(f"{key}=") for word in words if word.startswith(f"{key}=")]


def _choose_flags(printed: list[str], given: list[str], words: Sequence[str]) -> list[str]:
    """Return the printed flags that the user adds: those that say yes, or those that keep."""
    new = [flag for flag in dict.fromkeys(printed) if flag not in given]
    keeping = [flag for flag in new if flag not in (ACCEPT, "--overwrite-env")]
    if "+keep" in words and keeping:
        return keeping
    if "+yes" in words:
        return [ACCEPT] if ACCEPT in new else new
    return []
