#!/bin/sh
{% if plan.launch_options %}
# The Ray job's entry point. A retry continues from the run folder, which outlives the cluster.
set -eu

cd /run-folder
exec offbeat {{ command | join_words }}
{% else %}
# The Ray job's entry point. A retry resumes from the run folder, which outlives the cluster.
set -eu

run=/run-folder/{{ plan.name }}
if [ -e "$run/experiment.toml" ]; then
    exec offbeat resume "$run"
fi
exec offbeat run {{ plan.experiment }} --out "$run"
{% endif %}
