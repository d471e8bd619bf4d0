"""Runs the finder on some seeds, and on the sequences with which it has found faults.

`make volume-finder STEPS='…'` shows what happens in one of them.
"""

import pytest

from manager.deployments import data_losses
from manager.scheduler import scheduler
from manager.volume_rules import (
    data_risks,
    node_reports,
    replica_changes,
    sharing,
    stack_boundaries,
)
from tests.support.ci_sample import first_in_ci
from tests.support.finders.volume_finder.draw import sequence
from tests.support.finders.volume_finder.runs import run
from tests.support.lab.matrices import split_cases

CASES = {
    "a second replica": "deploy web; deploy web replicas=2; scale web 3",
    "a second replica that only reads": "deploy db report; rm db; scale report 2",
    "a second server": "deploy pg; scale pg 2",
    "a label brings replicas together": (
        "deploy web replicas=2 most=1; deploy web most=; deploy web label=home"
    ),
    "spread replicas become one": "deploy web replicas=2 most=1; scale web 1",
    "a spread service with backups is scaled to 0": (
        "deploy db name=db2 mounts=logs replicas=2 report mounts=logs; "
        "deploy --no-prune db name=db most=1; deploy --no-prune db replicas=0"
    ),
    "a reader starts the volume of a stopped database anew": (
        "deploy db replicas=0 report; scale report 0; forget data; scale report 1"
    ),
    "a second stack": "deploy web; second-stack",
    "a second stack that would wait": "deploy db; second-stack; stack-rm",
    "a rollback after an upgrade": (
        "deploy pg; deploy new; deploy new drop pg mounts=rows2; stack-rollback"
    ),
    "a service's rollback to its old volume": "deploy pg; deploy pg mounts=rows2; rollback pg",
    "a replica gets its files back while a node is away": (
        "deploy queue; move part-2 @part-2+2; join-again @part-2; move part-2 @part-1+2; "
        "lose-disk @part-1+2"
    ),
    "a restore after a failed deployment": (
        "deploy db; lose-disk @data; away @data; rm-down-nodes; deploy db most=1"
    ),
    "a restore beside a twin": "deploy db report; deploy --docker db name=db2; lose-disk @data",
    "a recovery beside a node that is cut off": (
        "deploy db report; back-up db; away @data; recover @data; back m1"
    ),
    "replicas lose the volume that kept them together": (
        "deploy db report mounts=data:ro,logs replicas=2; off @data; forget data"
    ),
    "a renamed service": "deploy db; deploy --no-prune db name=db2; rm-renamed",
    "a prune on a drained home": "deploy db; drain @data; prune @data; activate @data",
    "from no replica to two": "deploy db; scale db 0; scale db 2",
    "a restored cluster": "deploy db; back-up db; swarm-backup; restore db @data+1; swarm-restore",
    "a backup just after scaling": "deploy db; scale db 3 ~0.01; back-up db",
    "the way back to a drained node": "deploy db label=anywhere; drain @data; remedy",
    "the way back to an excluded node": "deploy db label=anywhere; deploy db on=!@data",
    "a forgotten node returns": "deploy db; away @data; rm-down-nodes; forget data; back m1",
    "a loss outlasts a new policy": "deploy db label=anywhere; lose-disk @data; deploy db label=",
    "the new home loses its disk": "deploy db; move data @data+1; lose-disk @data",
    "a slot moves with a shared volume": (
        "deploy queue; move part-2 @part-2+1; deploy queue mounts=part-N,logs; "
        "move part-1 @part-1+1"
    ),
    "a global service on a drained node": "deploy db replicas=global on=m3; drain m3",
    "a global service with a reader": "deploy db replicas=global report",
    "a drained node with an ambiguous name": "deploy db; join-again @data; drain @data",
    "an old entry of a node is not started": (
        "deploy web most=1; join-again @uploads; deploy web on=@uploads; deploy web replicas=2"
    ),
    "a node joins again without its disk": "deploy web; lose-disk m1 ~0.01; join-again m1",
    "a node joins again with a directory": "deploy files; join-again @/srv/files",
    "a renamed service keeps its directory": "deploy files; deploy files name=files2",
    "a renamed service waits for its directory": (
        "deploy files on=@/srv/files; deploy --no-prune files name=files2"
    ),
    "twins are placed in one pass": (
        "drain m1; deploy files on=m1 label=per-node; deploy --no-prune files name=files2"
    ),
    "a writer comes to spread readers": "deploy report replicas=2; deploy db",
    "a reader leaves its writer": "deploy db report label=anywhere; deploy report on=@data+2",
    "a constraint excludes the home of a split volume": (
        "deploy db; node-rm @data; deploy db on=!@data; scale db 3"
    ),
    "a backup on a node that returns without the files": (
        "deploy db; stack-rm; away @data; deploy db name=db2; back-up db; prune @data"
    ),
    "a directory under the policy anywhere": (
        "deploy files most=1; restart files; deploy --docker files label=anywhere"
    ),
    "a directory and a new volume": (
        "deploy files; join-again @/srv/files; deploy files mounts=/srv/files,logs"
    ),
    "a move leaves a directory": "deploy files mounts=/srv/files,logs; move logs @logs+1",
    "a twin keeps replicas from a node": (
        "deploy files on=!m3 label=anywhere replicas=2; deploy --no-prune files name=files2"
    ),
    "slots with a volume for all": "deploy queue mounts=part-N,logs",
    "one of three sharers has its own files": (
        "deploy web worker; deploy web replicas=2; deploy --no-prune web name=web2; deploy web "
        "most=1"
    ),
    "a move of a lost volume": (
        "deploy web; lose-disk @uploads; deploy web replicas=2; move uploads @uploads+1"
    ),
    "a move of the other copy": (
        "deploy db; node-rm @data; back-up db; scale db 2; deploy db on=@data; move data @data+1"
    ),
    "a move in a restored cluster": (
        "deploy db; back-up db; swarm-backup; restore db m2; swarm-restore; move data m3"
    ),
    "slot 2 comes before slot 1": "deploy db; drain @data; deploy db name=db2; scale db 3",
    "slot 2 creates a new volume": (
        "deploy web; node-rm @uploads; deploy web mounts=uploads,logs; deploy web replicas=2"
    ),
    "a volume that no task has created": (
        "deploy db report; deploy db mounts=data,logs ~0.01; stack-rollback; move data @data+1; "
        "deploy report"
    ),
    "an old constraint and a new name": (
        "deploy db on=@data; move data @data+1; deploy --no-prune db name=db2; deploy db"
    ),
    "the last sharer goes": "deploy worker; deploy web most=1; scale web 2; deploy worker drop",
    "a backup of the cluster knows an earlier volume": (
        "deploy db; swarm-backup; stack-rm; volume-rm --all-nodes data; off @data; deploy db; "
        "swarm-restore; prune @data"
    ),
    "a loss on a drained node": "deploy db; drain @data; scale db 0; lose-disk @data",
    "two copies from before restores": (
        "deploy db; swarm-backup; restore db; restore db; swarm-restore; volume-rm data @data"
    ),
    "a directory is sent to a drained node": "drain m1; deploy files; deploy files on=m1",
    "slot 2 comes before a lost slot 1": (
        "deploy web replicas=2; lose-disk @uploads; deploy web name=web2"
    ),
    "a waiting twin gets another volume": (
        "deploy web; deploy --docker web name=web2; deploy --no-prune web mounts=logs"
    ),
    "global twins": "deploy web replicas=global worker; deploy --no-prune web name=web2",
    "global twins in a directory": (
        "deploy files replicas=global; deploy --no-prune files name=files2"
    ),
    "a twin is sent away from a directory": "deploy files; deploy --docker files name=files2 on=m3",
    "a move that an update waits for": "deploy queue label=shared; deploy queue mounts=part-N,logs",
    "a restored cluster loses files that it has found": (
        "deploy db replicas=0; swarm-backup; restore db @data+1; swarm-restore; lose-disk @data; "
        "scale db 1"
    ),
    "a sharer needs another volume": (
        "deploy web label=anywhere worker; deploy worker mounts=uploads,logs; drain @uploads; "
        "volume-rm uploads @uploads"
    ),
    "slot 2 gets the node that slot 1 has left": (
        "deploy db; drain @data; restore db @data+1; set-home data @data+2; scale db 3"
    ),
    "a restore replaces the files of a running task": (
        "deploy db report label=anywhere; away @data; restore db m3; restore db m2"
    ),
    "a restore while other replicas run": (
        "deploy db; away @data; rm-down-nodes; lose-disk @data; scale db 3"
    ),
    "a backup of spread replicas": "deploy db most=1 report; deploy db replicas=2; back-up db",
    "a prune after scaling down": (
        "deploy web label=per-node replicas=3; scale web 1; prune m2; prune m3"
    ),
    "a restored cluster finds two copies": (
        "deploy web mounts=logs; swarm-backup; deploy web mounts=uploads replicas=2; "
        "swarm-restore; deploy"
    ),
    "slot 1 last ran without this volume": (
        "deploy web worker; swarm-backup; move uploads m2; deploy worker env=3; move uploads m3; "
        "deploy web mounts=logs; deploy --docker web replicas=2 ~0.01; swarm-restore; deploy worker"
    ),
    "a service gets its old name again": (
        "deploy db replicas=2; deploy --docker db name=db2; deploy; deploy db name=db"
    ),
    "a node returns with files of a removed stack": (
        "deploy db; swarm-backup; restore db m2; stack-rm; away m2; swarm-restore; restore db m3"
    ),
    "the old node joins again during a move": (
        "deploy db report; move data @data+1 ~2.5; join-again @data"
    ),
    "the old node joins again during a restore": (
        "deploy db report; restore db @data+1 ~0.01; join-again @data"
    ),
    "the copy of a removed service is lost": (
        "deploy db on=@data; deploy --no-prune db name=db2; deploy --no-prune db on=!@data; "
        "deploy; lose-disk @data"
    ),
    "a last replica runs with files that were given up": (
        "deploy web worker; off @uploads; deploy web replicas=2; deploy web label=anywhere; "
        "set-home uploads @uploads; scale web 1"
    ),
    "a prune takes the copy that why offers": (
        "deploy db; swarm-backup; stack-rm; prune @data; deploy db; stack-rm; join-again @data; "
        "swarm-restore; join-again @data; prune @data"
    ),
    "a node is chosen before its hello": "deploy db; join-again @data ~0.01; set-home data @data",
    "a constraint excludes files that were found": (
        "swarm-backup; deploy db most=1; deploy db mounts=logs; swarm-restore; deploy db on=m1"
    ),
    "a move of another copy takes no waiting service along": (
        "deploy worker label=anywhere; off @uploads ~1; deploy web; deploy web name=web2; "
        "move uploads @uploads+2"
    ),
    "a new service is sent to another replica's copy": (
        "deploy web replicas=2; deploy --docker web name=web2 on=@uploads+2"
    ),
    "a move is undone": "deploy db; move data @data+1; undo",
    "a stack is removed with its volumes": (
        "deploy db; move data @data+1; stack-rm --volumes; deploy"
    ),
    "a rollback waits for a task from before it": (
        "deploy web; drain @uploads; scale web 2; scale web 1; " + "elect; " * 16 + "rollback web"
    ),
    "a prune after a restore from before the volume's removal": (
        "deploy db; swarm-backup; stack-rm; volume-rm --all-nodes data; off @data; deploy db; "
        "stack-rm; swarm-restore; prune @data"
    ),
    "a restored cluster finds a volume that was created again": (
        "deploy db drop worker; swarm-backup; node-rm @data; stack-rm --volumes; deploy db; "
        "swarm-restore"
    ),
    "a node that a restored cluster does not know returns": (
        "swarm-backup; deploy queue replicas=1; join-again @part-1; deploy queue "
        "mounts=part-N,logs; stack-rollback; swarm-restore; deploy queue"
    ),
    "a backup of volumes on two nodes": (
        "deploy db replicas=2; deploy db name=db2; deploy db mounts=data,logs; deploy db "
        "replicas=0; deploy db on=@data+2; deploy db name=db; back-up db"
    ),
    "a choice holds for other split volumes": (
        "deploy files mounts=/srv/files,logs; elect; deploy files replicas=2; deploy files "
        "label=shared; set-home /srv/files @/srv/files+2"
    ),
    "a restore beside spread readers": (
        "deploy db report; drain @data; drain @data+2; volume-rm data @data; deploy report "
        "most=1; deploy report replicas=2; remedy; lose-disk @data; drain @data+1"
    ),
    "a loss beside a global reader": (
        "deploy db mounts=data,logs report replicas=global; lose-disk @data"
    ),
    "a waiting global twin is updated": (
        "deploy queue replicas=global; deploy --docker queue name=queue2; deploy --docker queue "
        "env=8"
    ),
    "a task keeps a volume that its spec has lost": (
        "deploy web; deploy --docker web mounts=logs; volume-rm --node uploads @uploads; deploy "
        "web label=anywhere; join-again @uploads; stack-rollback"
    ),
    "an undo during an update": (
        "deploy db; move data @data+2; move data @data+1; lose-disk @data; deploy db replicas=2; "
        "deploy db env=7"
    ),
    "volumes on two nodes with a copy in the way": (
        "deploy db most=1; deploy db mounts=logs; deploy db mounts=data,logs; join-again @data+2;"
        " restore db @data+1; deploy db name=db2"
    ),
    "a new service waits while another one leaves": (
        "deploy web drop worker; drain @uploads; deploy web; deploy worker label=anywhere"
    ),
    "the node with the newest files is removed": (
        "deploy queue; swarm-backup; move part-1 @part-1+2; swarm-restore; scale queue 0; node-rm"
        " @part-2; remedy"
    ),
    "the home follows the first replica": (
        "deploy db; off @data; deploy db most=1; deploy db replicas=2; deploy db label=anywhere; "
        "deploy db replicas=1; away @data; deploy db on=@data+2; deploy db label="
    ),
    "a replica that has never started has no files": (
        "off @data+2 ~0.01; deploy db replicas=2 ~2.5; deploy db label=home"
    ),
    "a split volume after two renames": (
        "deploy db; off @data; deploy db replicas=2; deploy db label=anywhere; deploy db "
        "name=db2; deploy db label=home; deploy db name=db"
    ),
    "a service that may leave chooses for no other": (
        "deploy db report; swarm-backup; off @data; deploy db label=anywhere; restore db; "
        "swarm-restore; deploy report ~6"
    ),
    "an undo needs the volumes of all services": (
        "deploy web worker; move uploads @uploads+2; deploy worker mounts=uploads,logs; drain "
        "@uploads; volume-rm uploads @uploads"
    ),
    "a constraint excludes the home of a split directory": (
        "deploy files replicas=2; deploy files replicas=1; deploy files on=@/srv/files+2"
    ),
    "the newest files of a restored cluster are lost": (
        "deploy db; swarm-backup; move data @data+1; deploy db replicas=2; swarm-restore; "
        "lose-disk @data; deploy db drop; volume-rm data @data; deploy db"
    ),
    "a spread replica avoids a lost home": (
        "deploy web replicas=2 worker; move uploads @uploads+2 ~1; deploy web most=1; lose-disk "
        "@uploads"
    ),
    "the present files are missing": (
        "deploy queue; elect; scale queue 0; volume-rm --all-nodes part-1; swarm-backup; deploy "
        "queue; move part-2 @part-1+2; off @part-2; swarm-restore; remedy"
    ),
    "a backup that has waited follows a move": (
        "deploy db; drain @data; back-up db ~1; late @data ~0.01; move data @data+2"
    ),
    "a node boots with forgotten files": (
        "deploy db worker; off @uploads; late @uploads; forget uploads"
    ),
}


@pytest.mark.long_matrix
@pytest.mark.parametrize("case", split_cases(CASES, in_ci=list(CASES)[::4]))
def test_a_known_case_keeps_the_promise(case: str) -> None:
    outcome = run(CASES[case].split("; "))
    assert outcome.broken is None, "\n".join(outcome.log)
    assert outcome.starts


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", range(2))
def test_a_drawn_sequence_keeps_the_promise(seed: int) -> None:
    broken = run(sequence(seed)).broken
    assert broken is None, f"to shrink it: make volume-finder SEEDS={seed}-{seed}"


@pytest.mark.parametrize(
    ("module", "rule", "case", "kind"),
    first_in_ci(
        (node_reports, "is_copy_needed", "a prune on a drained home", "pruned"),
        (scheduler, "has_data_binds", "a renamed service keeps its directory", "empty"),
        (data_risks, "split_copies", "spread replicas become one", "silent split"),
        (sharing, "shares_by_default", "a second replica", "empty"),
        (replica_changes, "check_database_scale", "a second server", "empty"),
        (replica_changes, "gather_at_home", "a label brings replicas together", "still spread"),
        (stack_boundaries, "defined_volumes", "a second stack", "foreign volume"),
        (stack_boundaries, "defined_volumes", "a second stack that would wait", "foreign volume"),
        (data_losses, "find", "a rollback after an upgrade", "database swapped"),
    ),
)
def test_the_finder_notices_a_missing_rule(
    monkeypatch: pytest.MonkeyPatch, module: object, rule: str, case: str, kind: str
) -> None:
    nothing = [] if rule in ("split_copies", "defined_volumes", "find") else False
    monkeypatch.setattr(module, rule, lambda *_, **__: nothing)
    assert run(CASES[case].split("; ")).kind == kind
