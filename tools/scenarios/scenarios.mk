# The fault scenarios on real processes, which the Makefile includes. `make chaos` lists them.

SCENARIO_FILE := $(lastword $(MAKEFILE_LIST))
# A fault scenario is a target with a description after two number signs.
DESCRIBED := \#\#
SCENARIOS := $(shell sed -n 's/^\([a-z]*\):.* $(DESCRIBED) .*/\1/p' $(SCENARIO_FILE))
.PHONY: chaos $(SCENARIOS)

ifdef SCENARIO
chaos: $(filter $(SCENARIOS),$(SCENARIO))
	$(if $(filter-out $(SCENARIOS),$(SCENARIO)),$(error unknown scenario '$(SCENARIO)': make chaos lists them))
else
chaos:
	@printf '%s\n\n' "Usage: make chaos SCENARIO=NAME"
	@awk -F ':.* ## ' '/^[a-z]+:.* ## / { printf "%-10s %s\n", $$1, $$2 }' $(SCENARIO_FILE)
endif

smoke: $(READY) ## short runs of most scenarios, and the tests of the simulator and benchmarks
	@$(pytest) --dist load -m smoke

torture: $(READY) ## crash, pause and add storage nodes for a minute, then check the history
	@$(BIN)/python -m tools.scenarios.torture --seconds 60 --nodes 5 --clients 20

partition: $(READY) ## split the network between five storage nodes (needs root)
	@$(BIN)/pytest tests/system/test_partition.py

links: $(READY) ## drop each link between three daemons and three servers for a minute under load (needs root; 10 minutes)
	$(compile)
	@$(BIN)/pytest -s --fail-on-skip -m "not smoke" tests/system/test_broken_links.py

hosts: $(READY) ## isolate one of three hosts, kill its PCS, kill the puppetmaster (needs root)
	@$(BIN)/pytest tests/system/test_hosts.py -rs

cluster: $(READY) ## kill the machines of a cluster under load, with certificates of a minute (needs root; 15 minutes)
	@DIDA_LONG=1 $(BIN)/pytest -s tests/system/test_cluster_hosts.py -rs --timeout 1800

RESTARTS ?= 20
restarts: $(READY) ## restart one machine, and each server of a cluster, under Celery, Django and flows; RESTARTS=20 (needs root)
	$(compile)
	@DIDA_RESTARTS=$(RESTARTS) $(BIN)/pytest -s tests/system/test_restarts_under_load.py -rs

starved: $(READY) ## convert, deploy, restart and fail over beside ten spinning processes for each core (needs root; 12 minutes)
	$(compile)
	@$(BIN)/pytest -s --fail-on-skip tests/system/test_starved.py

AGE ?= 100000
BACKLOG ?= 0
aged: $(READY) ## fail over three old servers at a tenth of a core each, and recover their backup; AGE=100000 BACKLOG=0 (needs root)
	$(compile)
	@DIDA_AGE=$(AGE) DIDA_BACKLOG=$(BACKLOG) $(BIN)/pytest -s --fail-on-skip tests/system/test_aged.py

ORDERS ?= 60
majority: $(READY) ## stop, kill and start three servers in every order under load; ORDERS=60 (needs root; 30 minutes)
	$(compile)
	@DIDA_ORDERS=$(ORDERS) $(BIN)/pytest -s --fail-on-skip -m long tests/system/test_two_of_three.py

BACKUP_SEEDS ?= 0-1
backups: $(READY) ## back up one machine and three servers under load and faults, and recover every backup; BACKUP_SEEDS=0-1
	$(compile)
	@DIDA_BACKUP_SEEDS=$(BACKUP_SEEDS) $(BIN)/pytest -n 2 --dist load -k test_a_seed -m long tests/system/test_backup_sweep.py

year: $(READY) ## resize, damage, lose and recover a cluster under load (needs root, Prometheus and strace; 10 minutes)
	$(compile)
	@$(BIN)/pytest -svx --fail-on-skip tests/system/test_year.py $(if $(CHAPTERS),-k "$(CHAPTERS)")

kubernetes: $(READY) ## play the Kubernetes manifests under load (needs root, bubblewrap and tini; 5 minutes)
	$(compile)
	@$(BIN)/pytest -v --fail-on-skip -m "not smoke" tests/system/test_containers.py

chains: $(READY) ## kill workers, schedulers and storage nodes while chains run
	@DIDA_LONG=1 $(BIN)/pytest -s tests/system/test_chains.py tests/system/test_lost_writes.py

ROUNDS ?= 50
orders: $(READY) ## place 200 concurrent orders for 50 items while nodes crash and pause; ROUNDS=50
	@DIDA_ROUNDS=$(ROUNDS) $(BIN)/pytest -s tests/system/test_orders.py

failover: $(READY) ## 5,000 durable runs, queue limits, a schedule and flows while schedulers and all nodes fail
	@DURABLE_RUNS=5000 $(BIN)/pytest -m system tests/system/test_failover.py

bank: $(READY) ## transfer among 10 accounts, also from flows, while nodes of each kind are killed
	@$(BIN)/python -m tools.scenarios.bank crashes
	@$(BIN)/python -m tools.scenarios.payments crashes

flows: $(READY) ## run 500 checkouts while nodes are killed, and 1,000 parent flows on two threads
	@$(BIN)/pytest -s -m long tests/system/test_flows.py tests/system/test_short_steps.py tests/system/test_live.py

tasks: $(READY) ## run 10,000 of Celery's tasks twice, while pool processes, workers and leaders are killed
	@$(BIN)/pytest -s tests/system/test_celery_crashes.py tests/system/test_celery_endings.py

sql: $(READY) ## make 5,000 transfers on PostgreSQL while it, web processes and nodes are killed, and commits are cut
	@$(BIN)/pytest -s --fail-on-skip -m "not smoke" tests/system/test_sql_bank.py

mixed: $(READY) ## mix chains, transactions, queues and flows with TLS and a kill every 30 s (10 minutes)
	@TESTS_TLS=1 $(BIN)/python -u -m tools.scenarios.mixed

upgrade: $(READY) ## upgrade the daemons, a machine and a cluster of the previous release under load; AGE=100000 (needs the git history)
	$(compile)
	@$(BIN)/pytest tests/system/test_upgrade.py
	@DIDA_AGE=$(AGE) $(BIN)/pytest -s tests/system/test_aged_upgrade.py

disks: $(READY) ## restart from disk, and run with corrupt, slow, full or missing disks
	@$(pytest) tests/system/test_disks.py tests/system/test_chains.py tests/test_docs.py -k "disk or everything"

BLACKOUTS ?= 20
blackouts: $(READY) ## kill five storage nodes at once under load; BLACKOUTS=20
	@$(BIN)/python -m tools.scenarios.torture --seconds 60 --nodes 5 --clients 20 --blackouts $(BLACKOUTS)

stops: $(READY) ## stop three storage nodes and restart them in every order (6 minutes)
	@$(BIN)/python -m tools.scenarios.stop_orders

rolling: $(READY) ## do ten rolling restarts under load (5 minutes)
	@$(BIN)/python -m tools.scenarios.rolling --nodes 5 --workers 3 --turns 10

SECONDS_OF_STEPS ?= 300
clocks: $(READY) ## step node clocks by an hour under load (5 minutes)
	@$(BIN)/python -m tools.scenarios.stepping --seconds $(SECONDS_OF_STEPS)

endurance: $(READY) ## check that busy cores and short pauses evict no node (11 minutes)
	@DIDA_LONG=1 $(BIN)/pytest tests/system/test_failures.py -k "busy or silent" --timeout 900

soak: $(READY) ## check that memory stays bounded over 1.1 million writes with a member down
	@$(BIN)/python -m tools.scenarios.soak

runs: $(READY) ## check that memory stays bounded over 10,000 runs
	@$(BIN)/python -m tools.scenarios.many_runs --runs 10000
