"""``request_stop()`` pauses a run if, and only if, a signal handler is among its callers."""

import signal
import threading
from functools import partial, wraps

import pytest

from offbeat.core.system import is_in_signal_handler

seen = []


def record():
    seen.append(is_in_signal_handler())


def decorate(function):
    @wraps(function)
    def wrapper(*arguments, **options):
        return function(*arguments, **options)

    return wrapper


def handle(number, frame):
    record()


def handle_with_options(first, second, number, frame, third=None):
    record()


def reset_first(number, frame):
    signal.signal(number, signal.SIG_DFL)
    record()


def replace_first(*arguments):
    signal.signal(arguments[0], lambda *_: None)
    record()


def delete_arguments(number, frame):
    del number, frame
    record()


class Handler:
    def __call__(self, number, frame):
        reset_first(number, frame)

    def method(self, *_):
        record()


class DeletingHandler:
    def __call__(self, number, frame):
        del number, frame
        record()


HANDLERS = {
    "function": handle,
    "lambda": lambda *_: record(),
    "bound method": Handler().method,
    "callable object": Handler(),
    "partial": partial(handle_with_options, 1, 2, third=3),
    "nested partial": partial(wraps(handle)(partial(handle_with_options, 1)), 2),
    "partial of an object": partial(Handler()),
    "decorated": decorate(reset_first),
    "resets its signal": reset_first,
    "installs another": replace_first,
    "deletes its arguments": delete_arguments,
    "object that deletes its arguments": partial(DeletingHandler()),
}


@pytest.fixture(params=["SIGUSR1", "SIGTERM", "SIGINT", "SIGHUP"])
def number(request):
    number = signal.Signals[request.param]
    before = signal.getsignal(number)
    seen.clear()
    yield number
    signal.signal(number, before)


@pytest.mark.parametrize("kind", HANDLERS)
def test_every_kind_of_handler_is_recognised(number, kind):
    signal.signal(number, HANDLERS[kind])
    record()
    signal.raise_signal(number)
    record()
    assert seen == [False, True, False]


def test_a_function_with_the_handlers_decorator_is_no_handler(number):
    signal.signal(number, decorate(handle))
    decorate(record)()
    thread = threading.Thread(target=record)
    thread.start()
    thread.join()
    assert seen == [False, False]
