# Copy this file to .gitlab-ci.yml. See docs/guides/pipelines.md.
#
# The project has palyra-ca.pem and release-key.pub, and the variables PALYRA_ENDPOINTS, PALYRA_AUDIENCE and
# SIGNER_SOCKET. It needs no secret. The runners have palyra, jq and ssh-keygen.
workflow:
  rules:
    - if: $CI_COMMIT_BRANCH == "main"

stages: [build, staging, production]

variables:
  PALYRA_CACERT: palyra-ca.pem
  PALYRA_HOME: $CI_PROJECT_DIR/.palyra
  VERSION: $CI_PIPELINE_IID

# Each job gets an ID token of its own, and signs in with it once.
.signed-in:
  tags: [palyra]
  id_tokens:
    PALYRA_ID_TOKEN:
      aud: $PALYRA_AUDIENCE
  before_script:
    - palyra login --operator web-ci
  after_script:
    - palyra logout

build:
  extends: .signed-in
  stage: build
  script:
    - web/build out "$CI_COMMIT_SHA"
    - SSH_AUTH_SOCK=$SIGNER_SOCKET palyra bundle pack out --version "$VERSION" --key release-key.pub --out web.bundle
    - digest=$(palyra bundle verify web.bundle -o json | jq -er .manifest_digest)
    - echo "DIGEST=$digest" >release.env
    - palyra bundle push web.bundle
  artifacts:
    reports:
      dotenv: release.env

staging:
  extends: .signed-in
  stage: staging
  environment: staging
  resource_group: staging
  script:
    - found=$(palyra bundle get "acme-web@$VERSION" -o json | jq -er .bundle.manifest_digest)
    - test "$found" = "$DIGEST" || { echo "acme-web@$VERSION is not the bundle that this run built"; exit 1; }
    - palyra deployment set web-staging --bundle "acme-web@$VERSION" -l stage=staging
      --reason "commit $CI_COMMIT_SHA" --yes --timeout 45m

production:
  extends: .signed-in
  stage: production
  environment: production
  resource_group: production
  script:
    - found=$(palyra bundle get "acme-web@$VERSION" -o json | jq -er .bundle.manifest_digest)
    - test "$found" = "$DIGEST" || { echo "acme-web@$VERSION is not the bundle that this run built"; exit 1; }
    - palyra deployment set web-production --bundle "acme-web@$VERSION" -l stage=production
      --waves 1,25% --reason "commit $CI_COMMIT_SHA" --yes --timeout 45m
