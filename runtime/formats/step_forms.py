"""How AsGrad's methods stepped an optimiser in the releases before 0.11, which did not store it."""

from offbeat.workers.work.optimizers.momentum import StepForm

EARLIER_FORMS = {"asgrad": StepForm.SHORT, "shuffled-auto": StepForm.WITHOUT_MOMENTUM}


def find_earlier_form(method: str) -> StepForm:
    """Return the form of the steps that have produced such a state of a ``method``."""
    return EARLIER_FORMS.get(method, StepForm.SINGLE)
