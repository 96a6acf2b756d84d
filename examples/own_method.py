"""Custom methods: one with a parameter server, one for gossip, and one made of built-in parts.

python examples/own_method.py
"""

# [server]
from offbeat.extend import ALGORITHMS, Algorithm, Positive


class Patient(Algorithm):
    """Asynchronous SGD whose step is divided by 1 + staleness."""

    optimizer_use = "server"  # given an optimiser, lr is 1, and that steps on what apply gets

    def __init__(self, lr):
        self.lr = lr

    def start(self, server):
        for worker in range(server.n):
            server.assign(worker)

    def arrive(self, server, update):
        staleness = server.step - update.step
        server.apply(update.payload, lr_factor=self.lr / (1 + staleness))
        server.assign(update.worker)


@ALGORITHMS.register("patient")  # now it has a spec string: "patient(lr=0.5)"
def patient(lr: Positive = 0.1) -> Patient:
    """Asynchronous SGD whose step is divided by 1 + staleness."""
    return Patient(lr)


# [gossip]
from offbeat.extend import Channel, Gossip  # noqa: E402 - the manual quotes each section with its imports


class Averaging(Gossip):
    """D-SGD: average with the neighbours, then a gradient step."""

    optimizer_use = "step"  # given an optimiser, lr is 1, and tell gets that optimiser's step

    def __init__(self, lr):
        super().__init__({"x": Channel()})  # published in every round
        self.lr = lr

    def init(self, node):
        node.publish("x", node.x)

    def ask(self, node):
        node.x = node.x + node.mix("x")  # sum_j w_ij (x_j - x_i), of the published values
        return node.x  # the point at which to compute the gradient

    def tell(self, node, gradient):
        node.x = node.x - self.lr * gradient
        node.publish("x", node.x)


# [parts]
from offbeat.algorithms.server.method import Clip, Finisher, Method, Schedule, StepSize  # noqa: E402

clipped = Method(Schedule(Finisher()), [Clip(1.0), StepSize(0.1)])
# [main]
if __name__ == "__main__":
    # [run]
    import offbeat

    stop = {"steps": 1000}
    print(offbeat.run("logistic:digits", "patient(lr=0.5)", "8 1..8", stop=stop))
    print(offbeat.run("logistic:digits", clipped, "8 1..8", stop=stop))
    print(offbeat.run("logistic:digits", Averaging(lr=0.5), 8, "ring", stop=stop))
    # [end]
