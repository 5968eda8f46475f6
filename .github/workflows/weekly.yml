# NOT YET RUN, on GitHub or elsewhere: neither this file nor what it runs. Expect to adjust both.
name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  outdated:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version-file: .python-version
      - name: Install the tools
        run: make .venv/.ready
      - name: List the pins that upstream has passed
        env:
          GITHUB_TOKEN: ${{ github.token }}
        run: make outdated

  # One job for each journey, because GitHub ends a job after six hours.
  gate:
    strategy:
      fail-fast: false
      matrix:
        journey:
          - quickstart
          - lived-in
          - run-modes
          - disasters
          - adoption
          - hand-back
          - one-host
          - self-upgrade
          - bad-settings
          - unattended
          - add-ons
          - policies
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
          fetch-depth: 0 # the journey self-upgrade builds the last release from its commit
      - name: Free disk space for the lab
        run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /opt/hostedtoolcache
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version-file: .python-version
      - name: Put Python on root's PATH
        run: sudo ln -s "$(command -v "python$(cat .python-version)")" /usr/local/bin/
      - name: Run the journey
        env:
          JOURNEY: ${{ matrix.journey }}
        run: sudo --set-home make gate SOURCE=official ONLY="$JOURNEY"
      - name: Make the results and logs readable
        if: ${{ !cancelled() }}
        run: sudo mkdir -p build && sudo chmod -R a+rX build
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        if: ${{ !cancelled() }}
        with:
          name: gate-${{ matrix.journey }}
          path: |
            build/gate-official
            build/logs

  internet:
    strategy:
      fail-fast: false
      matrix:
        test: [pod_network_example, conformance]
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - name: Install hydrophone, which runs Kubernetes' conformance suite
        if: matrix.test == 'conformance'
        run: |
          GOBIN="$RUNNER_TEMP" GOTOOLCHAIN=auto go install sigs.k8s.io/hydrophone@v0.8.0
          sudo install "$RUNNER_TEMP/hydrophone" /usr/local/bin
      - name: Free disk space for the lab
        run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /opt/hostedtoolcache
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version-file: .python-version
      - name: Put Python on root's PATH
        run: sudo ln -s "$(command -v "python$(cat .python-version)")" /usr/local/bin/
      - name: Run the test
        env:
          TEST: ${{ matrix.test }}
        run: |
          sudo --set-home make deb
          sudo --set-home .venv/bin/pytest -s tests/internet -k "$TEST"
      - name: Make the logs readable
        if: ${{ !cancelled() }}
        run: sudo chmod -R a+rX build
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        if: ${{ !cancelled() }}
        with:
          name: ${{ matrix.test }}
          path: build/logs
