"""Corrections that changed results, so that stored runs can say which of them they predate.

Every checkpoint and study records the *revision* that its run started with. To correct a method,
raise ``REVISION`` (once per release) and add an entry. Stored runs still open: they continue under
the corrected rule with a note, and a replay explains why it differs.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

REVISION = 11  # up to 3 it is the checkpoint format: 1 and 3 are the two 0.1 releases
FIRST_REVISION = 1
FIRST_MEASURING_REVISION = 9  # before it, the presets had only rate=fixed
LAST_UNRECORDED_REVISION = 3
TASKS_WITHOUT_LAYERS = ("quadratic", "least-squares")

Settings = Mapping[str, Any]  # an experiment's table; in a study, defaults may be left out


class Correction(NamedTuple):
    """A change of results.

    Attributes:
        revision: The first revision that has it.
        summary: What changed, as the middle of a sentence.
        affects: Whether it concerns an experiment. It reads the table and builds nothing.
        spares_stored_runs: Whether a run that began before it continues by the earlier rule.
    """

    revision: int
    summary: str
    affects: Callable[[Settings], bool]
    spares_stored_runs: bool = False


def _get_option(settings: Settings, part: str, option: str) -> Any:
    given = settings.get(part)
    return given.get(option) if isinstance(given, Mapping) else None


def _is_method(*names: str) -> Callable[[Settings], bool]:
    return lambda settings: _get_option(settings, "algorithm", "name") in names


def _uses(*names: str) -> Callable[[Settings], bool]:
    """Return a test for a compressor, work or task of these names, however deeply it is nested."""
    pattern = re.compile(rf"(?<![\w-])({'|'.join(names)})(?![\w-])")
    parts = ("task", "algorithm", "work")
    return lambda settings: any(pattern.search(str(settings.get(part))) for part in parts)


def _is_asynchronous_gossip(settings: Settings) -> bool:
    return settings.get("mode") == "asynchronous" or _is_method("ad-psgd")(settings)


def _is_asynchronous_push(settings: Settings) -> bool:
    return _is_method("gradient-push")(settings) and _is_asynchronous_gossip(settings)


def _estimates_speeds(settings: Settings) -> bool:
    dylu, seconds = (_get_option(settings, "algorithm", key) for key in ("dylu", "seconds"))
    return bool(dylu) and seconds is None


def _streams_with_overlap(settings: Settings) -> bool:
    overlap = _get_option(settings, "algorithm", "overlap")
    return _is_method("streaming-diloco")(settings) and overlap != 0


def _is_halos_without_links(settings: Settings) -> bool:
    return _is_method("halos")(settings) and not _get_option(settings, "fleet", "links")


def _factors_layers(settings: Settings) -> bool:
    has_layers = _get_option(settings, "task", "name") not in TASKS_WITHOUT_LAYERS
    return has_layers and _uses("powersgd")(settings)


def _has_unequal_levels(settings: Settings) -> bool:
    levels = _get_option(settings, "task", "grid") or ()
    return _is_method("dipaco")(settings) and len(set(levels)) > 1


def _trains_low_rank(settings: Settings) -> bool:
    is_linear = _get_option(settings, "task", "name") in ("lm", "mlp", "logistic")
    return not is_linear and _uses("low-rank")(settings)


def _weights_local_steps_by_samples(settings: Settings) -> bool:
    return _get_option(settings, "task", "mean") == "samples" and _uses("local-steps")(settings)


def _sends_in_parts(settings: Settings) -> bool:
    combines_first = _get_option(settings, "algorithm", "order") == "combine-then-adapt"
    is_tracking = _is_method("dsgt", "momentum-tracking")(settings) and combines_first
    has_parts = is_tracking or _is_method("motef", "motef-vr", "beer", "noloco")(settings)
    return has_parts and not _is_asynchronous_gossip(settings)


def _all_reduces(settings: Settings) -> bool:
    has_scheme = bool(_get_option(settings, "algorithm", "allreduce"))
    return has_scheme or _is_method("allreduce", "gossip-pga", "slowmo")(settings)


def _times_all_reduces(settings: Settings) -> bool:
    links = ("latency_s", "bandwidth", "links")
    return _all_reduces(settings) and any(_get_option(settings, "fleet", key) for key in links)


def _sums_on_live_nodes(settings: Settings) -> bool:
    engine = _get_option(settings, "engine", "name") or settings.get("engine", "virtual")
    if "virtual" in (engine, settings.get("clock")) or _is_asynchronous_gossip(settings):
        return False
    is_compressed = "topology" in settings and _get_option(settings, "algorithm", "compressor")
    return bool(is_compressed) or _all_reduces(settings)


def _schedule_follows_run(settings: Settings) -> bool:
    """Synchronous gossip is not affected, unless it ends by time. A folder has a cosine's total."""
    text = str(settings.get("scheduler"))
    follows = "epochs" in text or ("cosine" in text and "total" not in text)
    in_rounds = "topology" in settings and not _is_asynchronous_gossip(settings)
    return follows and (not in_rounds or bool(_get_option(settings, "stop", "seconds")))


def _gossips_in_passes(settings: Settings) -> bool:
    in_rounds = "topology" in settings or _all_reduces(settings)
    is_passes = _get_option(settings, "task", "sampling") == "passes"
    return is_passes and in_rounds and not _is_asynchronous_gossip(settings)


def _clips_mean_gradient(settings: Settings) -> bool:
    steps, clip, inner = (_get_option(settings, "work", key) for key in ("steps", "clip", "inner"))
    only_clips = steps == 1 and clip is not None and inner in (None, "sgd")
    return _is_method("allreduce")(settings) and only_clips and not settings.get("optimizer")


def _plans_for_target(settings: Settings) -> bool:
    """A run folder has its interval, so this concerns only the cells of a study."""
    bounds = {"steps", "seconds", "gradients", "epochs"}
    has_target = bool(set(settings.get("stop", ())) - bounds - {"wall_s"})
    is_torch = _get_option(settings, "task", "name") in ("cnn", "resnet", "torch")
    is_file = ".py" in str(_get_option(settings, "task", "name"))
    return has_target and (is_torch or is_file) and not bounds & set(settings.get("evaluate", ()))


def _paces_within_rounds(settings: Settings) -> bool:
    is_over_rounds = _get_option(settings, "algorithm", "pacing") == "rounds"
    return _is_method("curriculum")(settings) and not is_over_rounds


def _accumulates(settings: Settings) -> bool:
    is_builtin = _get_option(settings, "task", "name") in ("cnn", "resnet")  # whose means are plain
    return not is_builtin and (_get_option(settings, "task", "accumulate") or 1) > 1


def _uses_device(settings: Settings) -> bool:
    parts = [settings.get("task"), settings.get("engine")]
    return re.search(r"\b(cuda|mps|xpu|cpu:0)\b", str(parts)) is not None


def _divides_normalized_layers(settings: Settings) -> bool:
    """A run folder names its work, so this concerns only the cells of a study."""
    is_plain = _get_option(settings, "task", "name") in (*TASKS_WITHOUT_LAYERS, "logistic", "mlp")
    return _is_method("ist")(settings) and not is_plain and not settings.get("work")


def _steps_unused_parameters(settings: Settings) -> bool:
    """Local steps of a torch optimiser have always skipped them, and plain gradients are zero."""
    if not _get_option(settings, "task", "has_optional_parts"):
        return False
    if settings.get("optimizer"):
        has_local_steps = (_get_option(settings, "work", "steps") or 1) > 1
        return not has_local_steps or bool(_get_option(settings, "algorithm", "warmup_steps"))
    return bool(settings.get("weight_decay")) or _get_option(settings, "work", "name") != "gradient"


def _quantises_for_optimizer(settings: Settings) -> bool:
    is_adaptive = "optimizer" in settings and _get_option(settings, "optimizer", "name") != "SGD"
    is_all_reduce = _is_method("allreduce", "async-allreduce")(settings)
    return is_adaptive and is_all_reduce and _uses("int4", "int8")(settings)


def _feeds_back_two_bits(settings: Settings) -> bool:
    name = str(_get_option(settings, "optimizer", "name"))
    is_affected = not settings.get("optimizer") or name.endswith(("SGD", "Muon"))
    return is_affected and _uses("rotated2")(settings)


def _adds_privacy_noise(settings: Settings) -> bool:
    has_noise = re.search(r"noise'?\s*[=:]\s*0*\.?0*[1-9]", str(settings.get("work")))
    return bool(has_noise) and _uses("clip-noise", "clip21-sgd2m")(settings)


def _clips_quantised_mean(settings: Settings) -> bool:
    norms = (
        _get_option(settings, "algorithm", "max_grad_norm"),
        _get_option(settings, "work", "clip"),
    )
    is_quantised = _uses("int4", "int8", "bf16")(settings)
    return _is_method("allreduce", "async-allreduce")(settings) and is_quantised and any(norms)


def _has_unusual_optimizer(settings: Settings) -> bool:
    name = str(_get_option(settings, "optimizer", "name") or "sgd")
    return name.lower() not in ("sgd", "adam", "adamw", "rmsprop")


def _has_divided_steps(settings: Settings) -> bool:
    """Return whether AsGrad's presets step an optimiser otherwise than in release 0.10."""
    if not settings.get("optimizer") or not _is_method("asgrad", "shuffled-auto")(settings):
        return False
    skips_parts = bool(_get_option(settings, "task", "has_optional_parts"))
    return _is_method("shuffled-auto")(settings) or skips_parts or _has_unusual_optimizer(settings)


def _tries_optimizer(settings: Settings) -> bool:
    presets = _is_method("asgrad", "motef-auto", "motef-pairs")(settings)
    eps = _get_option(settings, "optimizer", "eps")
    has_large_eps = isinstance(eps, float) and eps > 1e-8
    is_motef = _is_method("motef", "motef-vr", "motef-auto", "motef-pairs")(settings)
    return (presets and has_large_eps) or (is_motef and _has_unusual_optimizer(settings))


def _scales_entries(settings: Settings) -> bool:
    name = str(_get_option(settings, "optimizer", "name") or "sgd").lower()
    is_quantised = _get_option(settings, "algorithm", "compressor") in ("int4", "int8")
    return _is_method("asgrad", "shuffled-auto")(settings) and is_quantised and name != "sgd"


def _corrects_drift(settings: Settings) -> bool:
    task = settings.get("task")
    is_open = _get_option(settings, "algorithm", "correct_drift") is None
    is_shared = isinstance(task, Mapping) and task.get("partition") == "iid"
    return _is_method("delayed-nesterov-auto")(settings) and is_open and not is_shared


def _derives_gamma(settings: Settings) -> bool:
    is_coarse = _uses("topk", "randk", "bernoulli", "int1", "scaled-sign")(settings)
    is_open = _get_option(settings, "algorithm", "gamma") is None
    is_paired = _is_method("motef-pairs")(settings) and _uses("int1")(settings)
    is_derived = is_paired or (_is_method("motef-auto")(settings) and is_coarse)
    return (is_derived and is_open) or _is_method("motef-tuned")(settings)


def _measures_steps(settings: Settings) -> bool:
    is_preset = _is_method("motef-auto", "shuffled-auto")(settings)
    is_fixed = _get_option(settings, "algorithm", "rate") == "fixed"
    return is_preset and not is_fixed and bool(settings.get("optimizer"))


CORRECTIONS = (
    Correction(
        2,
        "asynchronous gossip now follows one exchange protocol on every engine",
        _is_asynchronous_gossip,
    ),
    Correction(3, "kashin now finds its coefficients by another iteration", _uses("kashin")),
    Correction(
        4,
        'with mean = "samples", local steps now weight the update instead of each gradient',
        _weights_local_steps_by_samples,
    ),
    Correction(
        4,
        "a node of asynchronous gradient-push now keeps a weight of at least 1/2",
        _is_asynchronous_push,
    ),
    Correction(
        4,
        "with dylu, a worker of unknown speed now starts with a job of one step",
        _estimates_speeds,
    ),
    Correction(
        4,
        "look-ahead and heloco now take the published outer step",
        _is_method("look-ahead", "heloco"),
    ),
    Correction(
        4,
        "decoupled-diloco now measures an update from the syncer's current model",
        _is_method("decoupled-diloco"),
    ),
    Correction(
        4,
        "streaming-diloco now exchanges fragments by job number, whatever the speeds",
        _streams_with_overlap,
    ),
    Correction(
        4,
        "in halos, the worker that triggers a push now restarts before the merge",
        _is_halos_without_links,
    ),
    Correction(4, "powersgd now factors each layer, from a warm start", _factors_layers),
    Correction(
        4,
        "dipaco now rescales each module's outer gradient by the paths through it",
        _has_unequal_levels,
    ),
    Correction(4, "low-rank steps now also move convolutions and other weights", _trains_low_rank),
    Correction(4, "microadam now keeps the largest entries of each tensor", _uses("microadam")),
    Correction(4, "fedbr now builds its pseudo inputs as the authors' code does", _uses("fedbr")),
    Correction(
        5,
        "a message now leaves when it is published and is awaited only where it is read, which "
        "shortens rounds",
        _sends_in_parts,
    ),
    Correction(
        5,
        "an all-reduce of several megabytes is now pipelined, which shortens it",
        _times_all_reduces,
    ),
    Correction(5, "nodes on real processes now round their sums differently", _sums_on_live_nodes),
    Correction(5, "a method's arithmetic now runs on the device, with its rounding", _uses_device),
    Correction(
        5,
        "a schedule in epochs, or one that ends with the run, now follows the whole run's progress",
        _schedule_follows_run,
    ),
    Correction(
        5,
        'with sampling = "passes", synchronous gossip no longer skips its first minibatches',
        _gossips_in_passes,
    ),
    Correction(
        5,
        "allreduce without an optimizer now clips the mean gradient and keeps its learning rate",
        _clips_mean_gradient,
    ),
    Correction(5, "a torch task with a target is now evaluated more often", _plans_for_target),
    Correction(5, "curriculum now widens its samples within every round", _paces_within_rounds),
    Correction(
        5,
        "accumulated batches now count by their labelled tokens or class weights, if the loss does",
        _accumulates,
    ),
    Correction(
        5,
        "metrics per class are now computed on the whole set, and a model that normalises by batch "
        "is evaluated on shuffled samples",
        lambda settings: bool(_get_option(settings, "task", "depends_on_chunks")),
    ),
    Correction(
        6,
        "ist now divides a network differently if it has normalisation layers, such as BatchNorm",
        _divides_normalized_layers,
    ),
    Correction(
        7,
        "optimisers and weight decay now skip parameters that have no gradient",
        _steps_unused_parameters,
    ),
    Correction(
        8,
        "the rounding errors of a clipped spike are no longer added to later gradients",
        _clips_quantised_mean,
    ),
    Correction(
        FIRST_MEASURING_REVISION,
        "motef-auto and shuffled-auto now measure the length of the optimiser's steps",
        _measures_steps,
        spares_stored_runs=True,
    ),
    Correction(
        10,
        "the privacy noise now comes from the system's entropy. The earlier noise follows from the "
        "seed, so the epsilon of those steps is no guarantee",
        _adds_privacy_noise,
    ),
    Correction(
        10,
        "a quantised mean no longer rounds small gradients to zero for an optimiser such as Adam",
        _quantises_for_optimizer,
    ),
    Correction(
        10,
        "shuffled-auto is now asgrad, which divides only the steps of torch's usual optimisers",
        _has_divided_steps,
    ),
    Correction(
        10,
        "the presets now scale a large eps, and find out by trial steps what an optimiser does",
        _tries_optimizer,
    ),
    Correction(10, "asgrad's integers now have finer steps for small entries", _scales_entries),
    Correction(
        10,
        "delayed-nesterov-auto now corrects the drift unless the data are known to be shared",
        _corrects_drift,
    ),
    Correction(10, "motef's presets now derive another gamma, which is stable", _derives_gamma),
    Correction(11, "two bits now feed back the errors of SGD and Muon", _feeds_back_two_bits),
    Correction(
        11,
        'the column "Unnamed: 0" of a CSV file is no longer a feature',
        _uses("csv", "tsv"),
        spares_stored_runs=True,
    ),
)


def list_corrections(settings: Settings, revision: int) -> list[Correction]:
    """Return the corrections since ``revision`` that affect a new run of an experiment."""
    return [one for one in CORRECTIONS if one.revision > revision and one.affects(settings)]


def find_corrections(settings: Settings, revision: int) -> list[str]:
    """Return the summaries of the corrections since ``revision`` that affect a stored run."""
    corrections = list_corrections(settings, revision)
    return [one.summary for one in corrections if not one.spares_stored_runs]


def describe_kept_rules(settings: Settings, revision: int) -> list[str]:
    """Return a note for each correction that a resumed run of ``revision`` does not follow."""
    return [
        f"This run continues by the rule that it started with. In new runs, {one.summary}."
        for one in list_corrections(settings, revision)
        if one.spares_stored_runs
    ]


def describe_resume(corrections: list[str]) -> list[str]:
    """Return the note for a resumed run that predates ``corrections``, if there are any."""
    if not corrections:
        return []
    return [
        f"This run started before a correction: {'; '.join(corrections)}. Its stored results are "
        "unchanged, and any further steps follow the corrected rule."
    ]


def describe_replay(corrections: list[str]) -> str:
    """Return why the replay of a run that predates ``corrections`` cannot match it."""
    return (
        f"A replay cannot match this run, which started before a correction: "
        f"{'; '.join(corrections)}. Its stored results are intact."
    )
