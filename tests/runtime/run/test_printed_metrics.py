"""``--metric`` reads the right number from real output, or none."""

import io
import logging
import math
import re
import shlex
import subprocess
import sys

import pytest
from tqdm import tqdm

from offbeat.core.errors import ConfigError
from offbeat.runtime.run.printed_metrics import MetricReader, check_metrics, name_metric
from offbeat.runtime.studies.script_metrics import find_directions


@pytest.fixture
def watch(monkeypatch):
    """Return a function that starts a reader on new streams, and returns it and its values."""

    def start(*texts):
        for name in ("stdout", "stderr"):
            monkeypatch.setattr(sys, name, io.TextIOWrapper(io.BytesIO(), encoding="utf-8"))
        values = []
        reader = MetricReader(texts, lambda name, value: values.append(value))
        reader.watch_streams()
        return reader, values

    return start


@pytest.mark.parametrize(
    ("text", "line", "expected"),
    [
        ("val loss", "step 250: train loss 1.9, val loss 2.13", 2.13),
        ("val loss", "val  loss: 2.13, lr 0.1", 2.13),
        ("val loss:", "val loss:2.13.", 2.13),
        ("val loss", "The val loss is -2.", -2),
        ("val loss", "val loss 2.3 (best val loss 2.0)", 2.3),
        ("eval_loss", "{'eval_loss': '2.1', 'eval_runtime': '0.3'}", 2.1),
        ("loss", "{'eval_loss': 2.1, 'loss': np.float64(0.5)}", 0.5),
        ("val_loss", "val_loss=2.1e-3", 0.0021),
        ("val_loss", "│   val_loss   │   0.41   │", 0.41),
        ("loss", "loss tensor(0.41, device='cuda:0')", 0.41),
        ("loss", "loss: tensor([0.41])", 0.41),
        ("Acc@1", "Acc@10 99.0 Acc@1 71.2 Acc@5 90.1", 71.2),
        ("Acc@1", "Acc@1: 71.200 ( 70.1)", 71.2),
        ("loss (val)", "loss (train) 0.2 loss (val) 0.3", 0.3),
        ("accuracy", "accuracy 85.3%", 85.3),
        ("ppl", "ppl 1,234.5", 1234.5),
        ("loss", "loss -inf", -math.inf),
        ("loss", "loss: NaN", math.nan),
        ("val loss", "\x1b[1;32mval loss\x1b[0m \x1b[36m2.13\x1b[0m\r", 2.13),
        (r"Acc@1.*\((?P<acc>.*)\)", "Acc@1: 71.200 ( 70.1)", 70.1),
        (r"loss ([\d.]+)", "loss 2.1e-3", 0.0021),
        (r"loss.*(\d\.\d+)", "loss -12.5", -12.5),
        (r"^Test:.*loss", "Test: [3/7] loss 0.5", 0.5),
        (r"Accuracy.*\((\d+)%", "Accuracy: 9812/10000 (98%)", 98),
        *[
            ("loss", line, None)
            for line in (
                *("val_loss 1", "val/loss 1", "loss_scale 1", "loss2 1", "loss.0 1", "loss-1 2"),
                *("loss info", "loss 12/100", "loss 12:30", "loss 1.5k", "loss 1,5", "loss 1.2.3"),
                *("loss 1: 0.3", "loss tensor([1., 2.])", "loss improved from 2.1", "best loss 1"),
                "loss:  45%|####  | 45/100 [00:01<00:01, 40it/s]",
                "45%|####  | 45/100 [00:01<00:01, 40it/s, loss=1.2",
            )
        ],
    ],
)
def test_a_line_gives_its_number_or_none(watch, text, line, expected):
    _, values = watch(text)
    print(line)
    assert values == pytest.approx([] if expected is None else [expected], nan_ok=True)
    sys.stdout.flush()
    assert sys.stdout.buffer.getvalue().decode() == f"{line}\n"


def test_names_tell_the_direction():
    names = [name_metric(text) for text in ("val loss", "Top-1", "ValAcc:", r"\bmIoU\s+(\S+)")]
    assert find_directions(names) == {
        "val_loss": "lower",
        "top1": "higher",
        "val_acc": "higher",
        "miou": "higher",
    }


@pytest.mark.parametrize(
    ("texts", "problem"),
    [
        ([""], "no word"),
        ([r"(\d+)"], "no word"),
        (["step"], "column of every run"),
        ([r"loss (\d"], "not a valid regular expression"),
        ([r"(\d+) loss (\S+)"], "several groups"),
        (["val loss", "val_loss"], 'both named "val_loss"'),
    ],
)
def test_unusable_texts_are_refused(texts, problem):
    with pytest.raises(ConfigError, match=problem):
        check_metrics(texts)


def test_a_line_is_read_when_it_ends(watch):
    reader, values = watch("loss")
    print("loss 1", end="")
    print("other 7", file=sys.stderr)
    assert values == []
    print("2.5")
    sys.stdout.buffer.write(b"loss 3\nloss 4")
    assert values == [12.5, 3]
    reader.check_matched()
    assert values == [12.5, 3, 4]


def test_a_progress_bar_gives_each_value_once_and_at_once(watch):
    _, values = watch("val_loss")
    with tqdm(total=4, mininterval=0) as bar:
        for count, value in enumerate([0.5, 0.25], start=1):
            bar.set_postfix(val_loss=value)
            assert len(values) == count
            bar.update()
            bar.update()
    assert values == [0.5, 0.25]


def test_logging_is_read_but_not_offbeats_own(watch, monkeypatch):
    _, values = watch("loss")
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler()])
    logging.getLogger("train").warning("loss 1")
    logging.getLogger("offbeat.net").warning("loss 2")
    assert values == [1]


def list_suggestions(message):
    fix = message.splitlines()[-1]
    return [shlex.split(text)[0] for text in re.findall(r"--metric ('[^']*'|\w+)", fix)]


NANOGPT = ["n_layer = 4", "step 0: train loss 4.2, val loss 4.3", "iter 0: loss 4.1, time 9.1ms"]


def test_without_a_match_the_error_shows_candidates(watch):
    reader, _ = watch("validation loss")
    print(*NANOGPT, sep="\n")
    with pytest.raises(ConfigError, match="matched no number") as error:
        reader.check_matched()
    assert str(error.value).splitlines()[1:-1] == [f"    {line}" for line in NANOGPT[1:]]
    assert list_suggestions(str(error.value)) == ["val loss"]


def test_an_ambiguous_text_is_refused_with_fixes_that_work(watch):
    reader, values = watch("loss")
    print(*NANOGPT[::-1], sep="\n")
    with pytest.raises(ConfigError, match="different quantities") as error:
        reader.check_matched()
    assert values == [4.1]
    reader, values = watch(*list_suggestions(str(error.value)))
    print(*NANOGPT, sep="\n")
    assert values == [4.2, 4.3, 4.1]


def test_a_meter_warns_with_the_option_for_its_mean(watch, caplog):
    watch("Acc@1")
    print("Acc@1: 71.200 ( 70.1)")
    _, values = watch(list_suggestions(caplog.messages[0])[-1])
    print("Acc@1: 71.200 ( 70.1) Acc@5: 90.0 ( 91.0)")
    assert values == [70.1]


def test_real_streams_keep_working_and_forks_report_nothing():
    program = """
import logging, os, sys, warnings
from offbeat.runtime.run.printed_metrics import MetricReader
logging.basicConfig()
MetricReader(["loss"], lambda name, value: os.write(1, b"<%d>" % value)).watch_streams()
sys.stdout.reconfigure(line_buffering=True)
assert not sys.stdout.isatty() and sys.stdout.fileno() == 1 and "torch" not in sys.modules
logging.warning("loss 1")
warnings.warn("loss 2")
if os.fork() == 0:
    print("loss 3")
    os._exit(0)
os.wait()
sys.stderr.writelines(["loss ", "4\\n"])
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "<1>loss 3\n<4>"), done.stderr
