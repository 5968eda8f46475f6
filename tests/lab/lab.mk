# Targets for the test lab. The including Makefile sets PYTHON to the interpreter in .venv.
PYTHON ?= .venv/bin/python
LAB ?= kubefort
LAB_SUITE ?= trixie
LAB_HOSTS ?= cp1 cp2 cp3 w1 w2
LAB_VERSIONS ?=

.PHONY: lab-prepare lab-up lab-down lab-ssh lab-list lab-logs lab-clean

lab-prepare: ## Prepare the lab's Docker engine, host image and bundles: LAB_VERSIONS="v1.33.4 v1.34.3"
	$(PYTHON) -m tests.lab prepare --suite $(LAB_SUITE) $(addprefix --version ,$(LAB_VERSIONS))

lab-up: ## Start lab hosts: LAB=name LAB_SUITE=trixie LAB_HOSTS="cp1 w1"; LAB_VM=1 for virtual machines
	$(PYTHON) -m tests.lab --lab $(LAB) up $(if $(LAB_VM),--vm) --suite $(LAB_SUITE) $(LAB_HOSTS)

lab-down: ## Remove the lab's hosts
	$(PYTHON) -m tests.lab --lab $(LAB) down

lab-ssh: ## Open a root shell on a lab host: HOST=cp1
	@test -n "$(HOST)" || { echo 'HOST is required, for example: make lab-ssh HOST=cp1'; exit 2; }
	@$(PYTHON) -m tests.lab --lab $(LAB) ssh $(HOST)

lab-list: ## List the lab's hosts
	@$(PYTHON) -m tests.lab --lab $(LAB) list

lab-logs: ## Collect the logs of every lab host: DIR=build/logs
	$(PYTHON) -m tests.lab --lab $(LAB) logs $(or $(DIR),build/lab-logs)

lab-clean: ## Delete all labs and their cached images and bundles
	$(PYTHON) -m tests.lab clean
