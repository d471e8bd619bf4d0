# Shoal. `make` lists what you can do.
SHELL := /bin/bash
# The Python of .python-version, or else another that is new enough. Its real path bypasses pyenv's shims.
PYTHON ?= $(shell for p in python$$(cat .python-version) python3 /usr/bin/python3 python3.{14..11}; do \
	$$p -c 'import os, sys, venv, ensurepip; assert sys.version_info >= (3, 11); print(os.path.realpath(sys.executable))' 2>/dev/null && break; done)
# On servers, the Debian package runs with the distribution's.
DEBIAN_PYTHON := /usr/bin/python3
VENV := .venv
BIN := $(VENV)/bin
MAKEFLAGS += --no-print-directory
# After `su` without a dash, root lacks these directories.
export PATH := $(PATH):/usr/sbin:/sbin

PYTEST := $(BIN)/pytest -q -rsfE

# Keep compiled modules, even if the environment says otherwise. The tests start hundreds of daemons and
# commands, and each of them would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help

.PHONY: help
help:
	@sed -nE 's/^##@ (.*)/\n\1/p; s/^([a-z-]+):.*## /  \1\t/p' $(MAKEFILE_LIST) | tail -n +2 | expand -t 20

NEED_PYTHON = test -n "$(PYTHON)" || { echo "Shoal needs Python 3.11 or newer with venv: apt-get install python3 python3-venv"; exit 1; }

$(VENV)/.ready: .python-version pyproject.toml package/constraints-dev.txt
	@$(NEED_PYTHON)
	@echo "Making a virtual environment in $(VENV) with $$($(PYTHON) --version)"
	@$(PYTHON) -m venv $(if $(filter .python-version,$?),--clear) $(VENV)
	@echo "Installing Shoal and what its tests need there; this takes a minute or two"
	@$(BIN)/pip install -qq --disable-pip-version-check --no-compile --constraint package/constraints-dev.txt --editable '.[dev]'
	@$(BIN)/python -m compileall -qq -j0 $(VENV)/lib || true # on all cores; like pip, ignore files for other Pythons
	@$(BIN)/python -m compileall -qq -j0 cli common lab manager node worker # or the first daemons all do it at once
	@echo "Done: $(BIN)/shoal and $(BIN)/shoald are ready"
	@touch $@

##@ Every day

.PHONY: setup
setup: $(VENV)/.ready ## make the virtual environment

.PHONY: fmt
fmt: setup ## format the code, and correct what ruff can correct
	@$(BIN)/ruff check --fix --quiet . ; $(BIN)/ruff format --quiet .

# What a change most often breaks far from the lines that it touches.
QUICK_TESTS := tests/sim/test_scenarios.py $(addprefix tests/unit/,test_layers.py test_test_layout.py \
	test_manual_links.py test_manual_steps.py package/test_manual.py cli/test_advised_commands.py)

.PHONY: quick
quick: setup ## about a minute: ruff, the scenarios, the layers and the manual; no root needed
	$(BIN)/ruff check .
	$(BIN)/ruff format --check --quiet .
	$(PYTEST) -n auto --dist worksteal -m 'not extra_programs' $(QUICK_TESTS)

.PHONY: check
check: lint ## lint, unit tests and simulations: no root needed
	$(PYTEST) -n auto --dist worksteal tests/unit tests/sim

.PHONY: test
test: ## lint, quick unit tests, and the main job on a lab; says what cannot run here (root)
	@./tests/support/install/packages.sh test
	@$(MAKE) --jobs --keep-going lint-when-idle quick-tests

.PHONY: demo
demo: ## show a cluster of three machines on this computer: an update, lost machines
ifeq ($(shell id -u),0)
	@./tests/support/install/packages.sh base
	@$(MAKE) setup
	@$(BIN)/python -m lab demo
else
	@$(NEED_PYTHON)
	@$(PYTHON) -m lab.dev.requirements
	@$(MAKE) setup
	@$(BIN)/shoal dev demo
endif

.PHONY: lab
lab: packages setup ## start a cluster of three machines on this computer; `make lab-down` removes it (root)
	@$(BIN)/python -m lab up
	@$(BIN)/python -m lab images --load >/dev/null && echo "Images on every machine: web:1 web:2"

.PHONY: lab-down
lab-down: setup ## remove the cluster of `make lab`
	@$(BIN)/python -m lab down

##@ Before a merge or a release

UPGRADE_TESTS := tests/upgrade/test_documented_order.py

.PHONY: test-rest
test-rest: ## what CI runs after `make test`: simulations, slow unit tests, the kernel, labs and an upgrade (root)
	@./tests/support/install/packages.sh test
	@$(MAKE) --jobs --keep-going --output-sync sim-tests real-time-tests

.PHONY: scenarios
scenarios: setup ## play the scenarios on a simulated cluster; ARGS=--rewrite records their results
	$(PYTEST) tests/sim/test_scenarios.py $(ARGS)

.PHONY: behaviour-diff
behaviour-diff: setup ## print what has become worse since a commit: make behaviour-diff BASE=main, also SEEDS=100
	@$(BIN)/python -m tests.support.behaviour_diff --base '$(BASE)' $(if $(SEEDS),--seeds $(SEEDS)) $(ARGS)

.PHONY: mutants
mutants: setup ## plant bugs in the lines that are new since a commit, and print those that no test notices: make mutants BASE=main, also SEED=7 COUNT=10
	@$(BIN)/python -m tests.support.mutants --base '$(BASE)' $(if $(SEED),--seed $(SEED)) $(if $(COUNT),--count $(COUNT)) $(ARGS)

FINDERS := sim cluster-finder volume-finder project-finder route-finder release-finder advice-finder guard-finder role-finder chaos

# `lab-tests` runs whole files, because a long case may need what an earlier test has set up.
.PHONY: release-check
release-check: packages setup ## all that a release needs and that has not yet passed on this code: CI, long lab cases, finders, upgrades, CPU time, virtual machines (root; hours)
	@./tests/support/install/packages.sh php
	@$(BIN)/python -m tests.support.release_check check kernel-tests lab-tests $(FINDERS) upgrade-test bench-regression vms

##@ Parts of CI

.PHONY: lint
lint: setup ## ruff, mypy --strict, and no matching of messages
	$(BIN)/ruff check .
	$(BIN)/ruff format --check --quiet .
	$(BIN)/python -m tests.support.text_matches
	$(BIN)/mypy

# Lab machines have the timers of real ones: on an overloaded computer, they would lose their leader, or take each other
# for lost. So only one process of unit tests runs beside them, and work without timers gets the CPU time that is left.
WHEN_IDLE := ./tests/support/when_idle.sh
MAIN_TESTS := tests/integration/test_main_job.py
SLOW_UNIT_TESTS := slow or sweep or extra_programs
# `make test` has run the other cases of the main job.
LAB_CASES_OF_CI := -m 'not release_check' -k 'extra_programs or not $(notdir $(MAIN_TESTS))'

.PHONY: lint-when-idle quick-tests real-time-tests root-tests
lint-when-idle: setup
	@$(WHEN_IDLE) $(MAKE) lint

quick-tests: setup
	$(PYTEST) -m 'not extra_programs' $(MAIN_TESTS)
	$(PYTEST) -n auto --dist worksteal -m 'not ($(SLOW_UNIT_TESTS) or release_check)' tests/unit

# The upgrade runs after the labs, because each daemon has to be back within the time that docs/upgrading.md names.
real-time-tests: setup test-programs conda-programs
	@$(MAKE) --keep-going slow-tests root-tests
	@$(MAKE) debian-python-tests

$(VENV)/debian/.ready: $(VENV)/.ready
	@./tests/support/install/versions.sh debian $(DEBIAN_PYTHON)
	@touch $@

.PHONY: debian-python-tests
debian-python-tests: $(VENV)/debian/.ready ## test the shared code and an upgrade with Debian's Python, which servers have (root)
	$(VENV)/debian/bin/pytest -q -rsfE -n auto --dist worksteal -m 'not ($(SLOW_UNIT_TESTS) or release_check)' tests/unit/common
	$(VENV)/debian/bin/pytest -q -rsfE $(UPGRADE_TESTS)

root-tests:
	@$(MAKE) --jobs=1 --keep-going --output-sync=none ARGS="$(LAB_CASES_OF_CI)" kernel-tests lab-tests

.PHONY: sim-tests
sim-tests: setup ## run the simulations, in the CPU time that nothing else wants
	$(WHEN_IDLE) $(PYTEST) -n 2 --dist worksteal --timeout 2400 -m 'not release_check' tests/sim

.PHONY: slow-tests
slow-tests: setup ## run the unit tests that `make test` leaves out
	$(PYTEST) -m '($(SLOW_UNIT_TESTS)) and not release_check' tests/unit

.PHONY: kernel-tests
kernel-tests: setup ## test networks, images and mounts against the real kernel (root)
	$(PYTEST) -n 3 --dist worksteal $(ARGS) tests/kernel

# A lab uses about half a core. The files start in the order of tests/integration/conftest.py.
LAB_WORKERS := 3
LAB_TESTS := tests/released tests/integration tests/compat

.PHONY: lab-tests
lab-tests: setup ## run all tests on lab machines, also those that CI leaves out; or some: LAB_TESTS=FILE (root)
	$(PYTEST) -n $(LAB_WORKERS) --dist loadfile --no-loadscope-reorder $(ARGS) $(LAB_TESTS)

.PHONY: packages
packages: ## install the Debian packages that the tests need (root)
	@./tests/support/install/packages.sh

# Only one apt-get can run at a time, so all that may call it is in this target.
.PHONY: test-programs
test-programs: packages setup ## install those packages, buildx and HAProxy 3.0, and build the console (root)
	@./tests/support/install/buildx.sh
	@./tests/support/install/haproxy3.sh
	@./console/build.sh

.PHONY: conda-programs
conda-programs: setup ## install the programs from conda-forge that the tests need (needs micromamba)
	@./tests/support/install/traefik.sh
	@./tests/support/install/gitea.sh
	@./tests/support/install/minio.sh
	@./tests/support/install/newest_sshd.sh
	@./tests/support/install/newest_restic.sh
	@./tests/support/install/newest_docker.sh

##@ More tests

RUNTIMES := runc crun
ENGINE_TESTS := $(wildcard tests/integration/engine/test_*.py)

.PHONY: runtime-test
runtime-test: packages setup ## run the tests of containers with runc and with crun; or one: make runtime-test RUNTIMES=crun (root)
	for runtime in $(RUNTIMES); do SHOAL_TEST_RUNTIME=$$runtime $(BIN)/pytest -q -rsfE $(ENGINE_TESTS) || exit; done

OTHER_TESTS := tests/kernel tests/sim tests/unit
TESTS := $(OTHER_TESTS) tests/integration tests/compat $(UPGRADE_TESTS)

.PHONY: coverage
coverage: setup ## show which lines and branches the tests reach, also in daemons; or some: make coverage TESTS=FILE (root)
	@rm -rf $(VENV)/coverage; mkdir $(VENV)/coverage
	-SHOAL_LAB_PATIENCE=3 $(BIN)/coverage run -m pytest -q --timeout 900 $(TESTS)
	@$(BIN)/coverage combine --quiet
	@$(BIN)/coverage report
	@$(BIN)/coverage html --directory $(VENV)/coverage/html

# Tests of the code that uses private names of aiohttp, grpclib, tarfile and others.
LIBRARY_TESTS := tests/unit/oracles tests/unit/node/buildkit tests/unit/common/csi tests/unit/cli/commands/images/test_build_session.py \
	$(addprefix tests/unit/node/listeners/,test_connection.py test_api_tls.py test_tls_accept.py) \
	tests/unit/node/api/server/test_hijacked_connections.py \
	tests/unit/worker/images/tar/test_tar_reader.py tests/unit/worker/network/dns/test_upstream.py \
	tests/unit/common/test_regex_search.py tests/unit/common/crypto/test_aead.py
OLDEST_TESTS := $(OTHER_TESTS) tests/integration/test_main_job.py tests/integration/images/test_builds.py

.PHONY: versions-test
versions-test: setup ## test the lowest and the newest versions that pyproject.toml allows (root)
	./tests/support/install/versions.sh oldest $(DEBIAN_PYTHON)
	$(VENV)/oldest/bin/pytest -q $(OLDEST_TESTS)
	./tests/support/install/versions.sh newest $(PYTHON)
	$(VENV)/newest/bin/pytest -q $(LIBRARY_TESTS)

.PHONY: upgrade-test
upgrade-test: packages setup ## upgrade clusters of the released version in every order, while a service is used (root)
	$(BIN)/pytest -q -rs tests/upgrade

.PHONY: released-test
released-test: packages setup ## run the scripts of released versions with this code; or those of one with its own: RELEASE=0.5.0 (root)
	SHOAL_TEST_RELEASE=$(RELEASE) $(PYTEST) tests/released $(ARGS)

.PHONY: migrate-test
migrate-test: packages setup ## move examples/shop from the dockerd on PATH to Shoal and back, also with a kill after each step (root)
	$(BIN)/pytest -q -s -rs tests/integration/stacks/test_migrate.py tests/migrate

.PHONY: database-test
database-test: setup ## take real PostgreSQL, MariaDB, Redis and RabbitMQ through crashes, changes, a move and a restore (root)
	@./tests/support/install/packages.sh databases
	$(BIN)/pytest -v -x -rs --durations=15 tests/databases

##@ Finders: random cases that look for faults

.PHONY: fuzz
fuzz: setup ## try many more mutated inputs on each parser: make fuzz INPUTS=5000, or one: make fuzz PARSER=cron SEED=7
	INPUTS=$${INPUTS:-5000} $(BIN)/pytest -q --timeout 0 tests/unit/test_parsers.py -k withstands

EXACT_TESTS := tests/unit/oracles $(wildcard tests/unit/worker/*/test_exact_*.py tests/unit/worker/*/*/test_exact_*.py) \
	tests/unit/worker/runtime/test_shim_states.py tests/unit/worker/runtime/seccomp/test_seccomp_oracle.py

.PHONY: exact
exact: setup ## with new seeds until Ctrl-C: compare with libraries, and count lines through logs and the shim's connection
	@while first=$$((RANDOM << 30 | RANDOM << 15)); FIRST=$$first TIMES=5 $(BIN)/pytest -q -x --timeout 0 $(EXACT_TESTS); do :; done; \
		echo "The last round had FIRST=$$first TIMES=5"; false

.PHONY: sim
sim: setup ## run the simulations with more random seeds: make sim SEEDS=2000, or one: make sim SEED=7 TEST=stores
	SEEDS=$${SEEDS:-2000} $(BIN)/pytest -q --timeout 0 tests/sim -k "$${TEST:-test}"

.PHONY: volume-finder
volume-finder: setup ## look for commands and faults that lose files of volumes: make volume-finder SEEDS=500, or SEEDS=500-599
	@$(BIN)/python -m tests.support.finders.volume_finder $(if $(SEEDS),--seeds $(SEEDS)) $(if $(STEPS),--steps '$(STEPS)') $(ARGS)

.PHONY: project-finder
project-finder: setup ## look for deployments that lose files or variables: make project-finder SEEDS=2000, or SEEDS=500-599
	@$(BIN)/python -m tests.support.finders.project_finder $(if $(SEEDS),--seeds $(SEEDS)) $(if $(STEPS),--steps '$(STEPS)') $(ARGS)

.PHONY: cluster-finder
cluster-finder: setup ## look for broken guarantees in the whole life of a cluster: make cluster-finder SEEDS=500, or SEEDS=500-599
	@$(BIN)/python -m tests.support.finders.cluster_finder $(if $(SEEDS),--seeds $(SEEDS)) $(ARGS)

.PHONY: role-finder
role-finder: packages setup ## look for ways out of a role, until Ctrl-C: make role-finder MINUTES=20, or one: SEED=7 (root)
	@$(BIN)/python -m tests.support.finders.role_finder $(if $(SEED),--seed $(SEED)) $(if $(MINUTES),--minutes $(MINUTES)) $(ARGS)

.PHONY: release-finder
release-finder: packages setup ## look for wrong verdicts on broken and odd releases: make release-finder SEEDS=200, or SEEDS=500-599 (root)
	@./tests/support/install/packages.sh php
	@$(BIN)/python -m tests.support.finders.release_finder $(if $(SEEDS),--seeds $(SEEDS)) $(if $(CASE),--case '$(CASE)') $(ARGS)

.PHONY: route-finder
route-finder: setup ## compare traffic through routes with direct connections: make route-finder SEEDS=300, or SEEDS=7-7 HAPROXY=3.0
	@./tests/support/install/haproxy3.sh
	@$(BIN)/python -m tests.support.finders.route_finder $(if $(SEEDS),--seeds $(SEEDS)) $(if $(HAPROXY),--haproxy '$(HAPROXY)') $(ARGS)

.PHONY: guard-finder
guard-finder: packages setup ## look for workloads that the guards for memory and disk harm: make guard-finder SEEDS=100, or SEEDS=500-599 (root)
	@$(BIN)/python -m tests.support.finders.guard_finder $(if $(SEEDS),--seeds $(SEEDS)) $(if $(CASE),--case '$(CASE)') $(ARGS)

.PHONY: advice-finder
advice-finder: packages setup ## look for advice that fails, or does not end the trouble: make advice-finder SEEDS=200, or SEEDS=500-599 (root)
	@$(BIN)/python -m tests.support.finders.advice_finder $(if $(SEEDS),--seeds $(SEEDS)) $(if $(CASE),--case '$(CASE)') $(ARGS)

.PHONY: chaos
chaos: packages setup ## cause random faults on real daemons while users work: make chaos SEED=7 ARGS='--steps 40' (root)
	@./tests/support/install/newest_docker.sh
	@$(BIN)/python -m tests.support.lab.chaos $(if $(SEED),--seed $(SEED)) $(ARGS)

.PHONY: compare
compare: packages setup ## give generated builds, commands and services to Shoal and to dockerd 28 or newer, until Ctrl-C; or one: make compare SEED=7 (root)
	@./tests/support/install/newest_docker.sh
	@$(BIN)/python -m tests.support.finders.compare $(if $(SEED),--seed $(SEED)) $(ARGS)

.PHONY: failing
failing: packages setup ## let each system call of the engine's operations fail in turn, until Ctrl-C; or one: make failing CASE='...' (root)
	@$(BIN)/python -m tests.support.finders.failing $(if $(CASE),--case '$(CASE)') $(ARGS)

##@ Virtual machines

DEBIAN := 12

# Tests that depend on the kernel: cgroups, isolation, firewalls, encrypted networks, and a whole cluster. Each part has
# its own machine, so `make -j2 vm-test` runs two at a time.
VM_PARTS := $(addprefix vm-test-,kernel engine $(RUNTIMES) cluster)
IN_VM := $(BIN)/python -m lab.vm --debian $(DEBIAN) --own-clock
VM_PYTEST := .venv/bin/pytest -q -rsfE --timeout 900
# The machine has no database servers.
VM_ENGINE_TESTS := $(filter-out %_backup_databases.py,$(ENGINE_TESTS))

.PHONY: vm-test vm-disk $(VM_PARTS)
vm-test: $(VM_PARTS) ## run the tests that depend on the kernel in virtual machines: make vm-test DEBIAN=13 (root; slow without KVM)

vm-disk: setup
	@./tests/support/install/packages.sh vm
	@$(BIN)/python -c 'from lab.vm.vm_image import image; image("$(DEBIAN)")'

# A machine without Docker has not loaded br_netfilter, so only the tests that need it get it.
vm-test-kernel: vm-disk
	$(IN_VM) sh -c '$(VM_PYTEST) -m "not br_netfilter" tests/kernel && \
		modprobe br_netfilter && $(VM_PYTEST) -m br_netfilter tests/kernel/network'

vm-test-engine: vm-disk
	$(IN_VM) $(VM_PYTEST) $(VM_ENGINE_TESTS) $(wildcard tests/integration/oci/test_*.py)

$(addprefix vm-test-,$(RUNTIMES)): vm-test-%: vm-disk
	$(IN_VM) env SHOAL_TEST_RUNTIME=$* $(VM_PYTEST) $(VM_ENGINE_TESTS)

vm-test-cluster: vm-disk
	$(IN_VM) env SHOAL_LAB_PATIENCE=10 $(VM_PYTEST) $(MAIN_TESTS) tests/integration/network/test_reachability.py

# The virtual machine has no PostgreSQL or Python to build images from, so they travel with the project.
SMALL_ROWS := one fifty build release file
SMALL_IMAGES := build/small-images

.PHONY: vm-small
vm-small: vm-disk ## let a virtual machine with 1 GB and cgroup v2 run out of memory and disk; or some rows: SMALL_ROWS=fifty (root)
	@$(BIN)/python -c 'import pathlib, bench.small.stacks as stacks; stacks.save_archives(pathlib.Path("$(SMALL_IMAGES)"))'
	@$(BIN)/python -m compileall -qq bench cli common lab manager node worker
	$(IN_VM) --memory 1024 env SHOAL_LAB_PATIENCE=3 .venv/bin/python -m bench.small \
		--whole-machine --alone --managers 1 --images $(SMALL_IMAGES) $(ARGS) $(SMALL_ROWS)

.PHONY: vm-service
vm-service: package setup ## test the Debian package in a virtual machine: restarts, an upgrade, a reboot, removal; also ARCH=arm64
	@./tests/support/install/packages.sh vm $(ARCH)
	@./tests/vm/later_package.sh $(ARCH)
	$(BIN)/python -m lab.vm --debian $(DEBIAN) $(if $(ARCH),--arch $(ARCH)) --stock --reboots tests/vm/service.sh

.PHONY: vm-trial
vm-trial: packages setup ## let an ordinary user of Debian 13 try examples/shop with `shoal dev up`, in a virtual machine (root)
	@./tests/support/install/packages.sh vm
	$(BIN)/python -m lab.vm.vm_trial

.PHONY: vms
vms: package setup ## test the Debian package on three virtual machines: an upgrade, closed ports, swap, HTTPS, deployments, a rollback, a lost machine, reboots; counts failed requests
	@./tests/support/install/packages.sh vm
	$(BIN)/python -m lab.vms --debian $(DEBIAN) play

.PHONY: vms-upgrade
vms-upgrade: package setup ## only the first part of `make vms`: `shoal node upgrade` from the last release, under requests
	@./tests/support/install/packages.sh vm
	$(BIN)/python -m lab.vms --debian $(DEBIAN) play --only-upgrade

# Docker's routing mesh forwards only if its namespaces inherit ip_forward, which they do from the first one.
.PHONY: migrate-vm
migrate-vm: setup ## take a port from Docker's routing mesh and give it back, in a virtual machine; counts lost requests (root)
	@./tests/support/install/packages.sh vm
	$(BIN)/python -m lab.vm --debian $(DEBIAN) sh -c 'modprobe -a ip_vs ip_vs_rr br_netfilter vxlan && \
		sysctl -qw net.ipv4.ip_forward=1 && SHOAL_LAB_PATIENCE=10 .venv/bin/pytest -q -s tests/migrate/test_routing_mesh.py'

##@ Benchmarks

.PHONY: bench
bench: packages setup ## measure the main operations, compared with Docker Swarm if dockerd is installed (root)
	@$(BIN)/python -m bench.main_job $(if $(shell command -v dockerd),--peer docker)

.PHONY: bench-small
bench-small: packages setup ## let machines with 1 GB run out of memory and disk, compared with Docker Compose: ARGS='--runs 3' (root)
	@./tests/support/install/newest_docker.sh
	@$(BIN)/python -m bench.small $(ARGS)

.PHONY: bench-consensus
bench-consensus: setup ## measure the Raft log and the store, compared with etcd if it is installed
	@$(BIN)/python -m bench.consensus $(if $(shell command -v etcd),--peer etcd)

.PHONY: bench-regression
bench-regression: packages setup ## fail if the core needs over 1.15 times the CPU time of the last release; also RELEASE=0.5.0, ARGS='scale --turns 5' (root)
	@$(BIN)/python -m bench.regression $(if $(RELEASE),--release '$(RELEASE)') $(ARGS)

##@ Package, console and manual

.PHONY: console
console: ## build the page of the web console (needs Node.js 26)
	@./console/build.sh

# Packaging needs no test tools, but the product's libraries: the man pages come from the commands.
PACKAGING := build/venv

$(PACKAGING)/.ready: package/requirements.txt
	@$(NEED_PYTHON)
	@$(PYTHON) -m venv --clear $(PACKAGING)
	@$(PACKAGING)/bin/pip install -qq --disable-pip-version-check --no-compile --requirement $<
	@touch $@

.PHONY: package
package: $(PACKAGING)/.ready ## build the Debian package in dist/; also ARCH=arm64
	@if command -v npm >/dev/null; then ./console/build.sh; else echo "npm is missing, so the package will not contain the web console"; fi
	@$(PACKAGING)/bin/python -m package.build_deb $(if $(ARCH),--arch $(ARCH))

.PHONY: package-lock
UPGRADE := --upgrade
LOCK = $(BIN)/uv pip compile --quiet $(UPGRADE) --no-annotate --no-emit-package pip --python-version 3.11 \
	--python-platform x86_64-manylinux_2_28 --custom-compile-command "make package-lock" pyproject.toml
package-lock: ## pin the newest versions of all dependencies and tools in package/; only those of new ones: UPGRADE=
	@test -x $(BIN)/pip || $(MAKE) setup
	@$(BIN)/pip install -qq --disable-pip-version-check uv
	@$(LOCK) --generate-hashes --output-file package/requirements.txt
	@$(LOCK) --extra dev --constraint package/requirements.txt --output-file package/constraints-dev.txt

.PHONY: reference
reference: setup ## write docs/reference/commands.md, from the help of all commands
	@$(BIN)/python -m package.manual markdown docs/reference/commands.md

.PHONY: lab-console
lab-console: lab console ## start the same cluster, and its web console until you press Ctrl-C (root)
	@$(BIN)/shoal -H unix:///var/lib/shoal-lab/shoal-lab/m1/run/shoal.sock console

.PHONY: pictures
pictures: packages setup console ## take the screenshots for the docs again (root)
	@$(BIN)/python -m lab.pictures
