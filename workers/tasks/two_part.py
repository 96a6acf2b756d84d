"""The model of ``fedbr``: features, a classifier, and a projection that only training uses."""

from torch import Tensor, nn


class TwoPartModel(nn.ModuleDict):
    """``classifier(features(inputs))``."""

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the classifier's outputs."""
        return self["classifier"](self["features"](inputs))
