#!/usr/bin/env bash
# prepare.sh: creates the keys, the run folder and .env, which sets the containers' user: only
# their owner can read the keys.
set -euo pipefail
cd "$(dirname "$0")"
./keys.sh
mkdir -p run wheels
printf 'OFFBEAT_UID=%s\nOFFBEAT_GID=%s\n' "$(id -u)" "$(id -g)" >.env
