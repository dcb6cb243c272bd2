# Runs the checks that are too long for the gate. Each one that fails gets an issue.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    name: make ${{ matrix.check }}
    strategy:
      fail-fast: false
      matrix:
        check:
          # Unlike the release build, this profile has the debug assertions.
          - lab-test PROFILE=gate ENGINE=current
          - lab-test PROFILE=gate ENGINE=28
          - lab-test PROFILE=gate ENGINE=26
          - lab-test PROFILE=gate ENGINE=20.10
          - simulation-test PROFILE=gate
          - chaos-fresh MODE=standalone MINUTES=45
          - chaos-fresh MODE=swarm MINUTES=45
          - chaos-self-check
          - fuzz FUZZ_SECONDS=300
          - kernel-test
          - page-test
          - bench NAME=recovery
          # New security advisories appear without any change here.
          - check
    uses: ./.github/workflows/long-check.yml
    with:
      check: ${{ matrix.check }}
      minutes: 210

  report:
    needs: check
    if: ${{ !cancelled() && needs.check.result != 'success' }}
    runs-on: ubuntu-24.04
    permissions:
      actions: read
      issues: write
    steps:
      - name: Open an issue for each failure, or add to its open issue
        shell: bash
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
        run: |
          gh run view "$GITHUB_RUN_ID" --json jobs \
            --jq '.jobs[] | select(.status == "completed" and .conclusion != "success") | "\(.url) \(.name)"' |
            while read -r url name; do
              export TITLE="Nightly failure: ${name% / *}"
              body="Failed on $GITHUB_SHA: $url"
              issue=$(gh issue list --limit 1000 --json number,title --jq 'first(.[] | select(.title == env.TITLE).number)')
              if [[ -n $issue ]]; then
                gh issue comment "$issue" --body "$body"
              else
                gh issue create --title "$TITLE" --body "$body"
              fi
            done
