# Copy this file to .github/workflows/release.yml. See docs/guides/pipelines.md.
#
# The repository has palyra-ca.pem and release-key.pub, and the variables PALYRA_ENDPOINTS and SIGNER_SOCKET.
# It needs no secret. The runners have palyra, jq and ssh-keygen.
name: release

on:
  push:
    branches: [main]

permissions:
  contents: read
  id-token: write

# Machines refuse a lower version, so one release runs at a time.
concurrency: release

defaults:
  run:
    shell: bash

env:
  PALYRA_ENDPOINTS: ${{ vars.PALYRA_ENDPOINTS }}
  PALYRA_CACERT: palyra-ca.pem
  VERSION: ${{ github.run_number }}

jobs:
  build:
    runs-on: [self-hosted, linux]
    outputs:
      digest: ${{ steps.pack.outputs.digest }}
    steps:
      - uses: actions/checkout@v4
      - name: Build
        run: web/build out "$GITHUB_SHA"
      - name: Pack and sign
        id: pack
        env:
          SSH_AUTH_SOCK: ${{ vars.SIGNER_SOCKET }}
        run: |
          palyra bundle pack out --version "$VERSION" --key release-key.pub --out web.bundle
          digest=$(palyra bundle verify web.bundle -o json | jq -er .manifest_digest)
          echo "digest=$digest" >>"$GITHUB_OUTPUT"
      - name: Push
        env:
          PALYRA_HOME: ${{ runner.temp }}/palyra
        run: |
          palyra login --operator web-ci
          trap 'palyra logout || true' EXIT
          palyra bundle push web.bundle

  staging:
    needs: build
    runs-on: [self-hosted, linux]
    environment: staging
    steps:
      - uses: actions/checkout@v4
      - name: Deploy, and wait until the machines have the version
        env:
          PALYRA_HOME: ${{ runner.temp }}/palyra
          DIGEST: ${{ needs.build.outputs.digest }}
        run: |
          palyra login --operator web-ci
          trap 'palyra logout || true' EXIT
          found=$(palyra bundle get "acme-web@$VERSION" -o json | jq -er .bundle.manifest_digest)
          [ "$found" = "$DIGEST" ] || { echo "acme-web@$VERSION is not the bundle that this run built"; exit 1; }
          palyra deployment set web-staging --bundle "acme-web@$VERSION" -l stage=staging \
            --reason "commit $GITHUB_SHA" --yes --timeout 45m

  production:
    needs: [build, staging]
    runs-on: [self-hosted, linux]
    environment: production
    steps:
      - uses: actions/checkout@v4
      - name: Promote the same digest
        env:
          PALYRA_HOME: ${{ runner.temp }}/palyra
          DIGEST: ${{ needs.build.outputs.digest }}
        run: |
          palyra login --operator web-ci
          trap 'palyra logout || true' EXIT
          found=$(palyra bundle get "acme-web@$VERSION" -o json | jq -er .bundle.manifest_digest)
          [ "$found" = "$DIGEST" ] || { echo "acme-web@$VERSION is not the bundle that this run built"; exit 1; }
          palyra deployment set web-production --bundle "acme-web@$VERSION" -l stage=production \
            --waves 1,25% --reason "commit $GITHUB_SHA" --yes --timeout 45m
