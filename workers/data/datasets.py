"""Loads classification data: bundled, from the Hugging Face hub, or from files.

The file formats are LibSVM, CSV, parquet, LEAF, .npz, IDX and CIFAR-10. A defect in a file raises
a ConfigError that names the file and the row.
"""

import io
import zipfile
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.input_rules import is_legacy
from offbeat.core.limits import check_memory
from offbeat.core.names import check_similar_names, normalize_name
from offbeat.core.registry import Reads
from offbeat.core.tables import parse_integers
from offbeat.core.text_files import READ_ERRORS, get_suffix, open_utf8
from offbeat.workers.data import hub, idx, images, leaf
from offbeat.workers.data.columns import is_number, read_csv, read_parquet

BUNDLED = {
    "breast_cancer": "569 tumours, 30 measurements, 2 classes",
    "digits": "1,797 images of 8x8 pixels, 10 classes",
    "iris": "150 flowers, 4 measurements, 3 classes",
    "wine": "178 wines, 13 measurements, 3 classes",
}


def inside(path: Path) -> list[Path]:
    """Return the files that are read: the file itself, a folder's, or its training images."""
    if folder := _find_images(path):
        return folder.list_files("train")
    return sorted(path.iterdir()) if path.is_dir() else [path]


def _find_images(path: Path) -> images.ImageFolder | None:
    """Find IDX files or CIFAR-10 batches, unless ``path`` is a file or a folder of tables."""
    if not path.is_dir():
        return None
    endings = {get_suffix(file) for file in path.iterdir() if file.is_file()}
    if endings and endings <= {*TABLES, ".parquet", ".json", ".npz"}:
        return None
    return images.find_folder(path, images.RAW_FORMATS)


FILES = Reads(bundled=BUNDLED, place=hub.place, files=inside)
Data = Annotated[str, FILES]
ACCEPTED_SOURCES = (
    "the path of a LibSVM file (a9a.t, news20.binary.bz2), of a .csv with a header or a .parquet "
    '(set target = "COLUMN"), of an .npz file, or of LEAF\'s .json files; LibSVM and .csv also as '
    ".gz, .bz2 or .xz; a folder of IDX files or CIFAR-10 batches; or hf:owner/name, for the "
    "Hugging Face hub"
)
COPY_SUFFIX = ".dataset"  # of a deployed copy of a named data set, which is read like the name
TABLES = {".csv": (",", ";", "\t"), ".tsv": ("\t",)}  # suffix -> possible delimiters
UNSUPPORTED_SUFFIXES = {  # any other suffix, or none, is taken for LibSVM
    ".npy",
    ".feather",
    ".arff",
    ".jsonl",
    ".mat",
    ".h5",
    ".hdf5",
    ".pkl",
    ".pickle",
    ".pt",
    ".pth",
    ".safetensors",
    ".zip",
    ".tar",
    ".tgz",
    ".7z",
    ".zst",
    ".xls",
    ".xlsx",
    ".toml",
    ".yaml",
    ".py",
    ".png",
    ".jpg",
}
MAX_DENSE_BYTES = 4 * 2**30
SPARSE_BYTES = 2**26  # smaller data are faster as a dense array,
SPARSE_SHARE = 0.1  # and so are data with a larger share of nonzero entries
_FEATURE_KEYS = ("X", "x", "Xtr", "X_train", "x_train", "data", "features", "train_images")
_LABEL_KEYS = ("y", "Y", "ytr", "y_train", "target", "labels", "train_labels")


class Rows(NamedTuple):
    """A classification data set of N samples."""

    features: NDArray | csr_array
    """The inputs, ``[N, f]``."""
    labels: NDArray[np.int64]
    """The classes 0 to C-1, ``[N]``, numbered in the sorted order of the file's values."""
    by: NDArray | None
    """The column that partitions the samples, ``[N]``, if one was requested."""


def load(
    source: str, dtype: str = "float32", *, target: str | None = None, sparse: bool = False
) -> tuple[NDArray | csr_array, NDArray[np.int64]]:
    """Return the features ``[N, f]`` and the labels ``[N]`` that ``read`` returns."""
    return read(source, dtype, target=target, sparse=sparse)[:2]


def read(
    source: str,
    dtype: str = "float32",
    *,
    target: str | None = None,
    column: str | None = None,
    sparse: bool = False,
) -> Rows:
    """Read a classification data set.

    Args:
        source: A name from ``offbeat list data``, ``hf:owner/name``, or a path: a LibSVM file
            (plain, .gz, .bz2, .xz), a .csv or .tsv table with a header, .parquet or LEAF .json
            files or their folder, an .npz file with arrays X and y (samples are flattened), or a
            folder of IDX files or CIFAR-10 batches (the training split). uint8 values above 1 are
            divided by 255.
        dtype: "float32" or "float64".
        target: The label column of a table. Its other columns are the features.
        column: A column that partitions the rows and is not a feature; "user" for LEAF data.
        sparse: Allow large, mostly zero features to be returned as a CSR array.

    Returns:
        The features, the labels and the partition column.

    Raises:
        ConfigError: The source is unknown or unreadable, rows differ in length, a value is missing,
            not finite or not a number, or there is only one class.
    """
    known = hub.KNOWN.get(source)
    if known or source.startswith(hub.HUB):
        _fetch(source)
    known = known or hub.KNOWN.get(_name_copy(source))
    if known:
        target = target or known.target
        column = known.user if column in (None, leaf.USER) else column
    paths = [] if source in BUNDLED else FILES.found(source)
    suffix = get_suffix(paths[0]) if paths else ""
    if target is not None and suffix not in {*TABLES, ".parquet"}:
        raise ConfigError(f'{source}: target = "{target}" names a column of a .csv; leave it out')
    if column is not None and suffix not in {*TABLES, ".parquet", ".json"}:
        raise ConfigError(f'{source}: has no column "{column}" to partition by; only tables do')
    if source in BUNDLED:
        return _validate_rows(source, *_load_bundled(source), None, np.dtype(dtype))
    if not paths:
        named = [*BUNDLED, *hub.KNOWN]
        hint = suggest_name(source, named) if Path(source).name == source else ""
        raise ConfigError(
            f'no data set or file "{source}"{hint}; by name: {", ".join(named)}, else '
            f"{ACCEPTED_SOURCES}"
        )
    if folder := _find_images(Path(hub.place(source)).expanduser()):
        pixels, labels = folder.read_split("train")
        flat = pixels.transpose(0, 2, 3, 1).reshape(len(labels), -1)  # as from the hub
        return _validate_rows(source, flat, labels, None, np.dtype(dtype))
    if idx.FILE_NAME.fullmatch(paths[0].name):
        raise ConfigError(
            f"{paths[0]}: IDX data are read from the folder that holds the training images and "
            f"their labels. Pass that folder, for example {paths[0].parent}."
        )
    rows = _read_files(paths, suffix, target, column, dtype, sparse, texts=known is not None)
    for names in rows[1:] if suffix in TABLES else ():  # which people type
        if names is not None and names.dtype.kind == "U":
            check_similar_names(source, np.unique(_normalize_names(names)).tolist())
    if rows[0].dtype.kind == "U" and suffix != ".npz":
        letters = leaf.one_hot(rows[0]).astype(dtype)
        rows = _densify(paths[0], letters, sparse), *rows[1:]
    return _validate_rows(source, *rows, np.dtype(dtype))


def _name_copy(source: str) -> str:
    """Return "mnist" for a folder called mnist.dataset, and "" for any other source."""
    path = Path(source)
    return path.stem if path.suffix == COPY_SUFFIX else ""


def _fetch(source: str) -> None:
    """Download from the hub; if that fails, point to a system package with the same data."""
    try:
        hub.fetch(hub.KNOWN[source].source if source in hub.KNOWN else source)
    except ConfigError as error:
        installed = images.SYSTEM_FOLDERS.get(source)
        if installed is None or not installed.is_dir():
            raise
        raise ConfigError(f'{error}. Or use the installed copy: data="{installed}".') from None


def _read_files(
    paths: list[Path],
    suffix: str,
    target: str | None,
    column: str | None,
    dtype: str,
    sparse: bool,
    texts: bool,
) -> tuple[NDArray | csr_array, NDArray, NDArray | None]:
    path = paths[0]
    if len({get_suffix(one) for one in paths}) > 1 or (
        paths[1:] and suffix not in (".json", ".parquet")
    ):
        raise ConfigError(f"{path.parent}: pass one file, or a folder of .parquet or LEAF's .json")
    if suffix == ".parquet":
        return read_parquet(paths, target, column, texts=texts)
    if suffix == ".json":
        if column not in (None, leaf.USER):
            raise ConfigError(f'{path}: has no column "{column}", but "{leaf.USER}"')
        return leaf.read_leaf(paths)
    if path.suffix.lower() == ".npz":
        return *_read_npz(path), None
    if suffix in TABLES:
        return read_csv(path, TABLES[suffix], target, column)
    if suffix in UNSUPPORTED_SUFFIXES | {".npz"}:
        raise ConfigError(f"{path}: cannot read a {suffix} file; pass {ACCEPTED_SOURCES}")
    return *_read_libsvm(path, np.dtype(dtype), sparse), None


def _load_bundled(name: str) -> tuple[NDArray, NDArray]:
    # Reads the files of load_digits and the like directly: importing sklearn takes a second.
    sklearn = find_spec("sklearn")
    assert sklearn is not None
    file = {"digits": "digits.csv.gz", "wine": "wine_data.csv"}.get(name, f"{name}.csv")
    path = Path(str(sklearn.origin)).parent / "datasets" / "data" / file
    table = _read_numbers(path, int(name != "digits"))  # the others start with a line of sizes
    features = table[:, :-1]
    labels = table[:, -1].astype(np.int64)
    if name == "digits":
        return features / 16.0, labels
    return (features - features.mean(0)) / features.std(0), labels


@lru_cache(maxsize=8)  # the cells of a study load the same data
def _read_numbers(path: Path, skip: int) -> NDArray:
    return np.loadtxt(path, delimiter=",", skiprows=skip)


def _read_libsvm(path: Path, dtype: np.dtype, sparse: bool) -> tuple[NDArray | csr_array, NDArray]:
    from sklearn.datasets import load_svmlight_file

    try:
        with open_utf8(path) as file, np.errstate(over="ignore"):
            # A value that overflows float32 becomes infinite, and is reported later.
            features, labels = load_svmlight_file(file, dtype=dtype)
    except (*READ_ERRORS, OverflowError) as error:
        reason = _find_libsvm_error(path) or error
        raise ConfigError(f"{path}: not a readable LibSVM file ({reason})") from None
    return _densify(path, features, sparse), labels


def _densify(path: Path, features: csr_array, sparse: bool) -> NDArray | csr_array:
    """Return ``features`` as a dense array, unless ``sparse`` is set and that saves much."""
    rows, columns = features.shape
    size = rows * columns * features.dtype.itemsize
    if sparse and size > SPARSE_BYTES and features.nnz < SPARSE_SHARE * rows * columns:
        model_bytes = columns * features.dtype.itemsize
        check_memory(str(path), f"a model and a gradient of {columns:,} features", 2 * model_bytes)
        return csr_array(features)
    if size > MAX_DENSE_BYTES:
        hint = "" if sparse else "; logistic keeps sparse data as they are"
        raise ConfigError(
            f"{path}: {rows:,} x {columns:,} values are {size / 2**30:.1f} GiB as dense rows, and "
            f"twice that during partitioning; the limit is {MAX_DENSE_BYTES / 2**30:.0f} GiB"
            f"{hint}"
        )
    dense: NDArray = features.toarray()
    return dense


def _find_libsvm_error(path: Path) -> str:
    """Describe the first invalid line of a LibSVM file; "" if there is none."""
    try:
        with io.TextIOWrapper(open_utf8(path), encoding="utf-8") as file:
            for number, line in enumerate(file, 1):
                label, *pairs = line.partition("#")[0].split() or ["0"]
                if reason := _check_libsvm_line(label, pairs):
                    return f"line {number}: {reason}"
    except READ_ERRORS as error:
        return str(error)
    return ""


def _check_libsvm_line(label: str, pairs: list[str]) -> str:
    if not is_number(label):
        several = ": only one label per row is supported" if "," in label else ""
        return f'the label "{label}" is not a number{several}'
    before = -1
    for pair in pairs:
        index, colon, value = pair.partition(":")
        if index == "qid":
            continue
        if not (colon and index.isdecimal() and is_number(value)):
            return f'"{pair}" is not index:value'
        if int(index) <= before:
            return f"index {index} comes after {before}; a row's indices must increase"
        before = int(index)
    return ""


def _read_npz(path: Path) -> tuple[NDArray, NDArray]:
    key = ""
    try:
        with path.open("rb") as file:
            archive: Any = np.load(file, allow_pickle=False)
            if not isinstance(archive, np.lib.npyio.NpzFile):
                raise ValueError("it is a single array, not an archive")
            arrays = {}
            for key in (*_FEATURE_KEYS, *_LABEL_KEYS):
                if key in archive.files:
                    arrays[key] = archive[key]
    except (*READ_ERRORS, zipfile.BadZipFile) as error:
        reason = str(error)
        if "Object arrays" in reason:
            noun, kind = ("labels", "str") if key in _LABEL_KEYS else ("numbers", "float")
            reason = (
                f"{key} is an array of Python objects (text, or rows of unequal lengths); save "
                f"{noun} as {key}.astype({kind})"
            )
        raise ConfigError(f"{path}: cannot be read: {reason}") from None
    features, labels = (
        next((arrays[key] for key in keys if key in arrays), None)
        for keys in (_FEATURE_KEYS, _LABEL_KEYS)
    )
    if features is None or labels is None:
        raise ConfigError(
            f"{path}: needs an array named X and one named y; it has {', '.join(archive.files)}"
        )
    if not features.size or not features.ndim:
        raise ConfigError(f"{path}: X has no rows of values, but the shape {features.shape}")
    return features.reshape(len(features), -1), labels


def _validate_rows(
    source: str, features: NDArray | csr_array, labels: NDArray, by: NDArray | None, dtype: np.dtype
) -> Rows:
    """Validate what a reader returned, convert it to ``dtype``, and number the classes."""
    count = features.shape[0]
    if not count * features.shape[1]:
        raise ConfigError(f"{source}: has no values")
    if labels.ndim == 2 and (labels.shape[1] == 1 or labels.shape == (1, count)):
        labels = labels.ravel()
    if labels.ndim != 1:
        raise ConfigError(
            f"{source}: labels must be one number per row, not of shape {labels.shape}; for "
            "one-hot labels, save y.argmax(axis=1)"
        )
    if count != len(labels):
        raise ConfigError(f"{source}: {count} rows of features but {len(labels)} labels")
    if features.dtype.kind not in "biuf":
        raise ConfigError(f"{source}: features are of type {features.dtype}; numbers are needed")
    if features.dtype == np.uint8 and features.max() > 1:  # pixels
        features = features / dtype.type(255)
    with np.errstate(over="ignore"):  # an overflow gives infinity, which is reported below
        features = features.astype(dtype, copy=False)
    text = labels.dtype.kind == "U"
    if not text and labels.dtype.kind not in "biuf":
        raise ConfigError(
            f"{source}: labels are of type {labels.dtype}; numbers or text are needed"
        )
    _check_finite(source, "features", features)
    if not text:
        _check_finite(source, "labels", labels)
        if (labels != np.round(labels)).any():
            raise ConfigError(f"{source}: labels must be classes (integers or text), not fractions")
    values, classes = np.unique(_normalize_names(labels), return_inverse=True)
    if len(values) < 2:
        raise ConfigError(f"{source}: all {len(labels)} labels are equal; two classes are needed")
    if isinstance(features, np.ndarray):
        features = np.ascontiguousarray(features)
    by = None if by is None else _normalize_sites(by)
    return Rows(features, classes.astype(np.int64), by)


def _normalize_names(names: NDArray) -> NDArray:
    """Return text in one Unicode form and without surrounding spaces, and numbers as they are."""
    if names.dtype.kind != "U":
        return names
    known, which = np.unique(names, return_inverse=True)
    # In next-character prediction, a space is a class.
    return np.array([normalize_name(name) or name for name in known.tolist()])[which]


def _normalize_sites(names: NDArray) -> NDArray:
    """Like ``_normalize_names``, but "2" and "10" become numbers, so that they sort as such."""
    names = _normalize_names(names)
    if names.dtype.kind != "U" or is_legacy():
        return names
    known, which = np.unique(names, return_inverse=True)
    numbers = parse_integers(known.tolist())
    if numbers is None or len(set(numbers)) < len(known):
        return names
    return np.array(numbers)[which]


def _check_finite(source: str, name: str, array: NDArray | csr_array) -> None:
    flat = array if isinstance(array, np.ndarray) else array.data
    bad = ~np.isfinite(flat)
    if not bad.any():
        return
    if isinstance(array, np.ndarray):
        rows = np.flatnonzero(bad.reshape(len(array), -1).any(axis=1))
    else:
        rows = np.unique(array.indptr.searchsorted(np.flatnonzero(bad), side="right") - 1)
    raise ConfigError(
        f"{source}: row {rows[0] + 1} has a value that is not finite in its {name} "
        f"({len(rows)} such rows); remove or fill them"
    )
