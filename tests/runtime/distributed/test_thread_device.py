"""Our threads use the model's GPU, never GPU 0, and do not break the capture of a CUDA graph."""

import ctypes
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch
from devices import GPU
from simulated_device import simulate

from offbeat.runtime.distributed.comm import thread_device
from offbeat.runtime.distributed.comm.thread_device import use_device_on_thread
from offbeat.runtime.distributed.comm.transport import ThreadRequest
from offbeat.runtime.distributed.torch_internals import get_extension_path

SECOND = torch.device("cuda:1")


def call_on_thread(function, *arguments):
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(function, *arguments).result()


def enter_and_leave(device):
    with use_device_on_thread(device):
        pass


@pytest.fixture(autouse=True)
def forget_warnings():
    yield
    thread_device._warn_of_capture.cache_clear()


@pytest.fixture
def streams():
    """Simulate two GPUs, and yield each stream that is entered, with the device selected then."""
    entered = []

    @contextmanager
    def enter(stream):
        entered.append((stream, torch.cuda.current_device()))
        yield

    with simulate("cuda"), pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "Stream", lambda device: f"new on {device}")
        patch.setattr(torch.cuda, "current_stream", lambda device: threading.get_ident())
        patch.setattr(torch.cuda, "stream", enter)
        yield entered


def install_libraries(monkeypatch, build, functions, status=0):
    """Pretend that torch is a ``build`` whose libraries have these functions. Return the calls."""
    calls = []

    def load(library):
        if library not in functions:
            raise OSError(f"{library}: cannot open shared object file")

        @ctypes.CFUNCTYPE(ctypes.c_int, ctypes.POINTER(ctypes.c_int))
        def exchange_mode(mode):
            calls.append((mode[0], torch.cuda.current_device()))
            return status

        return SimpleNamespace(**{functions[library]: exchange_mode})

    for name in ("cuda", "hip"):
        monkeypatch.setattr(torch.version, name, "1.0" if name == build else None)
    monkeypatch.setattr(ctypes, "CDLL", load)
    return calls


def test_a_thread_selects_its_gpu_before_its_stream_and_keeps_it(streams):
    def run():
        with use_device_on_thread(SECOND):
            inside = torch.ones(1, device="cuda").device
        return inside, torch.cuda.current_device()

    assert call_on_thread(run) == (SECOND, 1)
    assert streams == [("new on cuda:1", 1)]
    assert torch.cuda.current_device() == 0


def test_a_request_runs_on_the_gpu_and_the_stream_of_its_caller(streams):
    ThreadRequest(lambda: None, SECOND).wait()
    assert streams == [(threading.get_ident(), 1)]


@pytest.mark.parametrize("name", ["cpu", "cpu:0", "mps:0"])
def test_other_devices_need_nothing_of_cuda(name, streams):
    call_on_thread(enter_and_leave, torch.device(name))
    assert not streams


@pytest.mark.parametrize(
    ("build", "functions"),
    [
        ("cuda", {get_extension_path(): "cudaThreadExchangeStreamCaptureMode"}),
        ("cuda", {get_extension_path(): "", "libcuda.so.1": "cuThreadExchangeStreamCaptureMode"}),
        ("hip", {get_extension_path(): "hipThreadExchangeStreamCaptureMode"}),
    ],
)
def test_the_capture_mode_becomes_relaxed(build, functions, streams, monkeypatch, caplog):
    calls = install_libraries(monkeypatch, build, functions)
    call_on_thread(enter_and_leave, SECOND)
    assert calls == [(2, 1)]
    assert not caplog.records


@pytest.mark.parametrize("functions", [{}, {"libcuda.so.1": "cuThreadExchangeStreamCaptureMode"}])
def test_a_missing_or_failing_library_is_warned_of_once(functions, streams, monkeypatch, caplog):
    install_libraries(monkeypatch, "cuda", functions, status=3)
    for _ in range(2):
        call_on_thread(enter_and_leave, SECOND)
    assert len(streams) == 2
    assert caplog.text.count('capture_error_mode="thread_local"') == 1


def test_a_lookup_in_the_extension_reaches_the_libraries_that_torch_links():
    assert ctypes.CDLL(get_extension_path()).omp_get_max_threads


@GPU
@pytest.mark.gpu
def test_a_thread_allocates_and_waits_while_the_script_captures_a_graph(caplog):
    device = torch.device("cuda", torch.cuda.device_count() - 1)

    def work():
        with use_device_on_thread(device):
            values = torch.ones(2**24, device=device)  # the capture has emptied torch's cache
            host = torch.empty(2**24, pin_memory=True)
            host.copy_(values, non_blocking=True)
            torch.cuda.current_stream().synchronize()
        return host.sum().item(), torch.cuda.current_device()

    with torch.cuda.device(device):
        counter, graph = torch.zeros(1, device=device), torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, stream=torch.cuda.Stream()):
            counter += 1
            assert call_on_thread(work) == (2**24, device.index)
        graph.replay()
        graph.replay()
    assert counter.item() == 2
    assert not caplog.records
