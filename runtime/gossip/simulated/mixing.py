"""Weighted sums of the rows of stacked nodes, for arrays and for tensors on a device."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from offbeat.core.array_types import Array
from offbeat.core.tensors import dtype_of, get_device, is_tensor, to_device
from offbeat.runtime.messaging.items import load_vector

if TYPE_CHECKING:
    import torch

MAX_DENSE_NODES = 16  # up to this many, a dense product is faster than a sparse one
MAX_DENSE_NODES_ON_DEVICE = 2**12
FLOAT64_ENTRIES = 2**24  # of the rows that are converted to float64 at a time
_CSR_KERNEL: Any = getattr(getattr(sparse, "_sparsetools", None), "csr_matvecs", None)


class MixingProduct:
    """Computes W x for ``x [n, d]``, caching W in the dtype and on the device of x."""

    _multiply: Callable[..., Array]  # takes the kind of array that ``_signature`` describes
    _matrix: sparse.csr_array | None = None
    _signature: tuple[object, ...] | None = None

    def __call__(self, matrix: sparse.csr_array, x: Array) -> Array:
        """Return a new array, or a new tensor if ``x`` is one."""
        if self._matrix is not matrix or self._signature != (x.dtype, x.shape):
            self._matrix = matrix
            self._signature = (x.dtype, x.shape)
            data = matrix.data.astype(dtype_of(x))  # the indices are shared to save memory
            w: Any = sparse.csr_array((data, matrix.indices, matrix.indptr), matrix.shape)
            if is_tensor(x):
                self._multiply = _TensorProduct(w, x.device)
                return self._multiply(x)
            if matrix.shape[0] <= MAX_DENSE_NODES:
                self._multiply = w.toarray().__matmul__
            elif _CSR_KERNEL is not None and x.shape[:-1] == w.shape[1:]:
                self._multiply = partial(_multiply_unchecked, w.indptr, w.indices, w.data)
            else:
                self._multiply = w.__matmul__
        return self._multiply(x)


def _multiply_unchecked(indptr: NDArray, indices: NDArray, data: NDArray, x: NDArray) -> NDArray:
    """Return W x for a square CSR matrix, without SciPy's checks, which slow a small one."""
    n, d = x.shape
    product = np.zeros((n, d), x.dtype)
    _CSR_KERNEL(n, n, d, indptr, indices, data, x.ravel(), product.ravel())
    return product


class _TensorProduct:
    """Computes W x on a device, in the full precision of x."""

    def __init__(self, w: sparse.csr_array, device: "torch.device") -> None:
        self._entries = w.tocoo()
        is_small = w.shape[0] <= MAX_DENSE_NODES_ON_DEVICE
        self._dense = to_device(w.toarray(), device) if is_small else None

    def __call__(self, x: "torch.Tensor") -> "torch.Tensor":
        if self._dense is None:
            product = x.new_zeros(x.shape)
            entries = self._entries
            add_rows(product, entries.row, scale_rows(entries.data, x[entries.col]))
            return product
        if not _rounds_products(x):
            return self._dense @ x
        product = x.new_empty(x.shape)
        columns = max(1, FLOAT64_ENTRIES // len(x))
        for target, block in zip(product.split(columns, 1), x.split(columns, 1), strict=True):
            target.copy_(self._dense.double() @ block.double())
        return product


def _rounds_products(x: "torch.Tensor") -> bool:
    """Return whether a product would round ``x`` to TF32, which leaves models three digits."""
    import torch

    if not (x.is_cuda and x.dtype == torch.float32):
        return False
    return bool(torch.backends.cuda.matmul.fp32_precision == "tf32")


def scale_rows(weights: NDArray, rows: Array) -> Array:
    """Return ``rows [m, d]`` times ``weights [m]``, in the dtype of the rows."""
    return load_vector(weights.astype(dtype_of(rows))[:, None], get_device(rows)) * rows


def add_rows(target: Array, index: NDArray, rows: Array) -> None:
    """Add ``rows [m, d]`` to the rows ``index [m]`` of ``target``, which may repeat."""
    if is_tensor(target):
        target.index_add_(
            0, to_device(index.astype(np.int64), target.device), cast("torch.Tensor", rows)
        )
    else:
        np.add.at(target, index, rows)
