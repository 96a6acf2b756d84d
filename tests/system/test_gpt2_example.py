"""The example fine-tunes the real DistilGPT-2 about as well as DDP does, across a stop."""

import re

import pytest
from frameworks import run_example

pytestmark = pytest.mark.soak


def train(folder, method, *arguments, ranks=2):
    pytest.importorskip("transformers")
    arguments = "--method", method, *arguments
    text = run_example("finetune_gpt2.py", ranks, folder, *arguments, timeout_s=1200)
    print(*arguments, text)
    return text, [float(loss) for loss in re.findall(r"held-out loss (\S+)", text)]


@pytest.fixture(scope="module")
def ddp_losses(tmp_path_factory):
    return train(tmp_path_factory.mktemp("ddp"), "ddp")[1]


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("method", ["async-allreduce", "async-diloco"])
def test_a_resumed_run_makes_nine_tenths_of_ddps_progress(method, shards, ddp_losses, tmp_path):
    arguments = f"--shards={shards}", f"--batch-size={2 // shards}"
    train(tmp_path, method, *arguments, "--stop-at=20", ranks=2 * shards)
    text, (loss,) = train(tmp_path, method, *arguments, ranks=2 * shards)
    first, last = ddp_losses
    assert "resumed at step" in text
    assert first - loss > 0.9 * (first - last) > 0.1


@pytest.mark.brief
def test_a_short_run_resumes_and_lowers_the_loss(tmp_path):
    _, (first, *_) = train(tmp_path, "async-allreduce", "--steps=6", "--stop-at=2")
    text, (last,) = train(tmp_path, "async-allreduce", "--steps=6")
    assert "resumed at step" in text
    assert last < first
