"""Which of a script's recorded metrics compares its runs, and which way each is better."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence

from offbeat.runtime.experiment.metrics import COSTS, HIGHER, LOWER
from offbeat.runtime.studies.lines import Line, list_curve_names

LOWER_METRICS = (
    "mse rmse mae mape smape msle nll ce xent bce bpc bpb wer cer fid lpips ece brier err"
)
HIGHER_METRICS = (
    "f1 r2 auc auroc auprc ap map iou miou dice precision recall mcc bleu sacrebleu chrf rouge "
    "rougel meteor psnr ssim ndcg mrr top1 top5 pearson spearman reward"
)
# The first table with a word of a name decides, so dice_loss and fid_score are better lower.
DIRECTIONS = (
    dict.fromkeys(["loss", "error", "perplexity", "ppl"], LOWER)
    | dict.fromkeys(["accuracy", "acc"], HIGHER),
    dict.fromkeys(LOWER_METRICS.split(), LOWER),
    dict.fromkeys([*HIGHER_METRICS.split(), "score"], HIGHER),
)
NEGATIONS = {"neg", "negative", "minus"}  # they may or may not reverse the other words
RECORD_EVALUATIONS = (
    'Every few steps, call optimizer.record(val_loss=...) inside "with optimizer.averaged():". '
    "An unchanged script needs a metric in its output instead."
)


def find_directions(names: Iterable[str]) -> dict[str, str]:
    """Return which way each recorded name is better, if one of its words says so.

    >>> find_directions(["val_loss", "acc/top1", "lr", "valF1"])
    {'val_loss': 'lower', 'acc/top1': 'higher', 'valF1': 'higher'}
    """
    directions = {}
    for name in names:
        text = f"{re.sub(r'(?<=[a-z])(?=[A-Z])', ' ', name)} {name}".lower()
        words = re.findall(r"[a-z]+\d+", text) + re.findall(r"[a-z]+", text)
        for table in DIRECTIONS[:1] if NEGATIONS.intersection(words) else DIRECTIONS:
            if found := [table[word] for word in words if word in table]:
                directions[name] = found[-1]
                break
    return directions


def list_evaluated_names(line: Line) -> list[str]:
    """Return the names that a script has recorded inside ``averaged()``."""
    return [name for name in line.get("evaluations", ()) if name not in COSTS]


def choose_script_metric(lines: Sequence[Line]) -> str | None:
    """Return the metric that best compares these scripts: an evaluation, and a loss if possible.

    A training loss comes last, because on non-IID data it rewards nodes that drift apart.
    """
    counts = Counter(
        name for line in lines for name in list_curve_names(line) if name in line["better"]
    )
    evaluated = {name for line in lines for name in list_evaluated_names(line)}

    def rank(name: str) -> tuple[int, ...]:
        by_words = "train" in name, "test" in name, "loss" not in name
        return name not in evaluated, -counts[name], *by_words

    return min(counts, key=rank, default=None)


def fail_without_metric(line: Line, metric: str) -> Line:
    """Return a script's line, with an error if its run has not recorded ``metric``."""
    if "error" in line or "evaluations" not in line or metric in list_curve_names(line):
        return line
    step = line["final"].get("step")
    return line | {"error": f'the run has ended at step {step} without recording "{metric}"'}
