# NOT YET RUN on GitHub. `.ci/run` has run only on Debian 12, so expect to adjust this file for the runner.
name: CI

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - name: Free disk space for the lab
        run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /opt/hostedtoolcache
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version-file: .python-version
      - name: Put Python on root's PATH
        run: sudo ln -s "$(command -v "python$(cat .python-version)")" /usr/local/bin/
      - name: Run the tests
        run: sudo --set-home .ci/run
      - name: Make the hosts' logs readable
        if: failure()
        run: sudo chmod -R a+rX build
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        if: failure()
        with:
          name: logs
          path: build/logs
