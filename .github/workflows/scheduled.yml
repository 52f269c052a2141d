# The checks that are too slow for every push: the advisories and --full each night, and --long each week.
name: scheduled
on:
  schedule:
    - cron: "17 1 * * 1-6"
    - cron: "17 1 * * 0"
  workflow_dispatch:
    inputs:
      long:
        description: Also run the long fault campaigns
        type: boolean
permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/check
        with:
          command: ./tests/run advisories
          cache: advisories

  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: sudo apt-get update && sudo apt-get install -y debootstrap systemd-container qemu-user rpm etcd-server
      - uses: ./.github/actions/check
        with:
          command: ./tests/run --full --resume
          cache: optimised

  # A job may take six hours at most, so three jobs share the checks that --long adds.
  long:
    if: ${{ !cancelled() && (inputs.long || github.event.schedule == '17 1 * * 0') }}
    needs: full
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: sudo apt-get update && sudo apt-get install -y qemu-user rpm wine gcc-mingw-w64-x86-64 nasm
      - uses: ./.github/actions/check
        with:
          command: >-
            PALYRA_PROFILE=optimised ./tests/run --resume
            $(./tests/run --long --list | grep -vxFf <(./tests/run --full --list) | split -n r/${{ matrix.part }}/3)
          cache: optimised
