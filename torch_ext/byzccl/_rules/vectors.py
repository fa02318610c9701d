# SPDX-License-Identifier: MIT
"""Checks the caller's n vectors, in any supported form, and gives results the same form."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple, Protocol, TypeAlias

import torch
from torch.utils.dlpack import from_dlpack

from byzccl._base.arguments import dense_of, shortened, type_name
from byzccl._torch.compiler import is_traced
from byzccl.errors import InvalidArgument


class Array(Protocol):
    """An array of another library: numpy's, or one that torch can read over DLPack."""

    def __dlpack__(self, *, stream: Any = ...) -> Any: ...


Vector: TypeAlias = torch.Tensor | Array
Entries: TypeAlias = Mapping[str, Vector]
"""The named parts of one vector, as in a state dict, or of all n, each stacked as [n, ...]."""
Layers: TypeAlias = Sequence[Vector]
"""The parts of one vector, as a list."""
Rows: TypeAlias = torch.Tensor | list[torch.Tensor]
"""One part of all n vectors: a stack [n, ...], or n tensors."""

_FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
_INTEGERS = (
    torch.bool, torch.int8, torch.int16, torch.int32, torch.int64,
    torch.uint8, torch.uint16, torch.uint32, torch.uint64,
)  # fmt: skip
_BLOCK = 1 << 19
"""The number of integers, over all vectors, that are stacked at a time."""


class Entry(NamedTuple):
    """One part of a vector."""

    key: Any
    shape: torch.Size
    dtype: torch.dtype


class Vectors(NamedTuple):
    """The checked vectors. Their elements are still where the caller has them."""

    parts: list[Rows]
    """The rows of each entry, or of the whole vectors if those have no entries."""
    entries: tuple[Entry, ...] | None = None
    is_list: bool = False
    """Whether each vector is a list of its entries, rather than a dict."""

    @property
    def stack(self) -> torch.Tensor:
        """The vectors as [n, ...]. It is a copy, unless the caller gave one tensor."""
        first = self.parts[0]
        if self.entries is None:
            return first if isinstance(first, torch.Tensor) else torch.stack(first)
        n, dtype = len(first), self.widest()
        if isinstance(first, torch.Tensor):
            stacks = [rows for rows in self.parts if isinstance(rows, torch.Tensor)]
            return torch.cat([rows.reshape(n, -1) for rows in stacks], 1).to(dtype)
        pieces = [rows[i].reshape(-1) for i in range(n) for rows in self.parts]
        return torch.cat(pieces).to(dtype).view(n, -1)

    def may_be_by_client(self) -> bool:
        """Returns whether these are the stacks of a dict that could also be n clients' vectors."""
        if self.entries is None or not isinstance(self.parts[0], torch.Tensor):
            return False
        first, *others = self.entries
        if not others or any(entry.shape != first.shape for entry in others):
            return False
        dtypes = [entry.dtype for entry in self.entries]  # A bad client could send another.
        return any(2 * dtypes.count(dtype) > len(dtypes) for dtype in dtypes)

    def widest(self) -> torch.dtype:
        """Returns the promoted dtype of the entries."""
        dtype = torch.bool
        for entry in self.entries or ():
            dtype = torch.promote_types(dtype, entry.dtype)
        return dtype

    def _plain_device(self) -> str | None:
        """Returns the type of the device, unless the tensors are traced or of a subclass."""
        if is_traced():
            return None
        first = self.parts[0] if isinstance(self.parts[0], torch.Tensor) else self.parts[0][0]
        return first.device.type if type(first) in (torch.Tensor, torch.nn.Parameter) else None

    def are_plain(self) -> bool:
        """Returns whether the elements are in host memory, and no graph is being traced."""
        return self._plain_device() == "cpu"

    def are_separate(self) -> bool:
        """Returns whether the vectors are several tensors that the core can read in place."""
        if self.entries is not None:
            return self.are_plain()
        return isinstance(self.parts[0], list) and self._plain_device() in ("cpu", "cuda")

    def separate(self) -> tuple[list[torch.Tensor], int]:
        """Returns the n rows of each part in one list, and n."""
        return [row for rows in self.parts for row in rows], len(self.parts[0])

    def only(self, indices: Sequence[int]) -> Vectors:
        """Returns the vectors with these indices."""
        parts: list[Rows] = [[rows[i] for i in indices] for rows in self.parts]
        return Vectors(parts, self.entries, self.is_list)

    def scaled(self, factors: Sequence[float]) -> Vectors:
        """Multiplies each entry by its factor. An entry whose factor is 1 is not copied."""
        if all(factor == 1 for factor in factors):
            return self
        parts: list[Rows] = [
            scaled(rows, by) if isinstance(rows, torch.Tensor) else [scaled(x, by) for x in rows]
            for rows, by in zip(self.parts, factors, strict=True)
        ]
        entries = tuple(
            entry._replace(dtype=rows[0].dtype)
            for entry, rows in zip(self.entries or (), parts, strict=True)
        )
        return Vectors(parts, entries, self.is_list)

    def floats(self, present: Sequence[int] = ()) -> Vectors:
        """Returns the entries that a rule sees: those that are neither integers nor constants.

        Constants are looked for among the vectors of `present`.
        """
        if self.entries is None:
            return self
        kept = [k for k, entry in enumerate(self.entries) if entry.dtype in _FLOATS]
        if not kept:
            raise InvalidArgument("the vectors must have an entry of floating-point numbers")
        if present and self.are_plain():
            varying = [k for k in kept if _constant([self.parts[k][i] for i in present]) is None]
            kept = varying or kept
        entries = tuple(self.entries[k] for k in kept)
        return Vectors([self.parts[k] for k in kept], entries, self.is_list)

    def previous(self, given: object, floats: Vectors) -> list[torch.Tensor]:
        """Returns the parts of the previous output that `floats` has; none if it is None."""
        if given is None:
            return []
        if self.entries is None:
            return [_tensor(given, "previous")]
        values = _values(given, self, "previous", "the vectors are")
        by_key = {entry.key: value for entry, value in zip(self.entries, values, strict=True)}
        return [by_key[entry.key] for entry in floats.entries or ()]

    def joined(self, parts: list[torch.Tensor]) -> torch.Tensor | None:
        """Joins the parts of one vector, if there are any, into a row like those of `stack`."""
        if not parts or self.entries is None:
            return parts[0] if parts else None
        return torch.cat([part.reshape(-1) for part in parts]).to(self.widest())

    def split(self, flat: torch.Tensor) -> dict[Any, torch.Tensor]:
        """Splits [d] or [m, d] into the entries, by key. Each gets its own storage."""
        entries = self.entries or ()
        pieces = flat.split([entry.shape.numel() for entry in entries], -1)
        return {
            entry.key: piece.reshape((*flat.shape[:-1], *entry.shape)).to(entry.dtype, copy=True)
            for entry, piece in zip(entries, pieces, strict=True)
        }

    def result(
        self, made: Mapping[Any, torch.Tensor], present: Sequence[int], m: int | None = None
    ) -> dict[Any, torch.Tensor] | list[torch.Tensor]:
        """Adds the integers and constants to the entries that a rule has `made`, `m` times each."""
        values = {}
        for entry, rows in zip(self.entries or (), self.parts, strict=True):
            value = made.get(entry.key)
            if value is None:
                value = _without_rule([rows[i] for i in present or range(len(rows))])
                value = value if m is None else torch.stack([value] * m)
            values[entry.key] = value
        return list(values.values()) if self.is_list else values


def scaled(tensor: torch.Tensor, factor: float) -> torch.Tensor:
    """Returns the product in float32 or wider, because float16 could overflow or underflow."""
    if factor == 1:
        return tensor
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32)) * factor


def lower_median(rows: Sequence[torch.Tensor]) -> torch.Tensor:
    """Combines integers or booleans. Each element of the result is one that a row has."""
    blocks = [row.reshape(-1).split(max(1, _BLOCK // len(rows))) for row in rows]
    made = [
        torch.stack([row[k].long() for row in blocks]).median(0).values.to(rows[0].dtype)
        for k in range(len(blocks[0]))
    ]
    return torch.cat(made).view(rows[0].shape)


def _constant(rows: list[torch.Tensor]) -> torch.Tensor | None:
    """Returns the row that has an infinity and is shared by more than half of all, if any.

    A majority suffices, so that one client cannot make the others' masks count as broken.
    """
    candidate, lead = rows[0], 0  # This is the majority vote of Boyer and Moore.
    for row in rows:
        if lead == 0:
            candidate, lead = row, 1
        else:
            lead += 1 if torch.equal(row, candidate) else -1
    if lead == 0 or not candidate.isinf().any():
        return None
    return candidate if 2 * sum(torch.equal(row, candidate) for row in rows) > len(rows) else None


def _without_rule(rows: list[torch.Tensor]) -> torch.Tensor:
    if rows[0].dtype in _INTEGERS:
        return lower_median(rows)
    constant = _constant(rows)
    assert constant is not None  # floats() leaves out no other entry
    return constant.detach().clone()


def client_names(given: object, by_client: bool | None = None) -> list[Any] | None:
    """Returns the keys of a dict of vectors by client name; None for any other form.

    Without `by_client`, only a dict of dicts or lists is taken for one.
    """
    if isinstance(given, Mapping) and by_client is not None:
        return list(given) if by_client else None
    if isinstance(given, Mapping):
        for value in given.values():
            if isinstance(value, (Mapping, list, tuple)):
                return list(given)
    return None


def stacked(
    given: Any,
    name: str = "stack",
    *,
    dicts: bool = True,
    present: Sequence[int] = (),
    by_client: bool | None = None,
) -> Vectors:
    """Checks the caller's vectors. Without `dicts`, they cannot have entries.

    If `present` has indices, the other vectors of a list are not looked at; one that is present
    stands in for them. Raises InvalidArgument. The message names the wrong vector and entry, but
    prints no values.
    """
    if isinstance(given, (list, tuple)):
        keys: Sequence[Any] = range(len(given))
    elif isinstance(given, Mapping) and dicts:
        keys = client_names(given, by_client) or ()
        if not keys:
            return _of_stacks(given, name)
    else:
        return Vectors([_tensor(given, name, _FORMS if dicts else _FORMS_WITHOUT_DICTS)])
    if not keys:
        raise InvalidArgument(
            f"{name} must have at least one vector, got an empty {type_name(given)}"
        )
    named = {i: (given[keys[i]], _item(name, keys[i])) for i in present or range(len(keys))}
    first, first_name = next(iter(named.values()))
    if dicts and isinstance(first, (Mapping, list, tuple)):
        form = _form(first, first_name)
        rows = {i: _values(v, form, where, f"{first_name} is") for i, (v, where) in named.items()}
    else:
        form, first = Vectors([]), _tensor(_array_of_scalar(first), first_name)
        rows = {i: [_like(v, first, where, first_name)] for i, (v, where) in named.items()}
    stand_in = next(iter(rows.values()))
    every = [rows.get(i, stand_in) for i in range(len(keys))]
    parts: list[Rows] = [[row[k] for row in every] for k in range(len(stand_in))]
    for entry, part in zip(form.entries or (), parts, strict=False):
        for i, (_, where) in named.items():
            if part[i].device != stand_in[0].device:
                raise _wrong_device(_item(where, entry.key), part[i], stand_in[0])
    return Vectors(parts, form.entries, form.is_list)


_VECTOR = "a tensor or an array"
_FORMS_WITHOUT_DICTS = f"{_VECTOR} [n, ...], or a list of n vectors"
_FORMS = f"{_FORMS_WITHOUT_DICTS} or of n dicts of them"


def _tensor(given: object, name: str, wanted: str = _VECTOR) -> torch.Tensor:
    """Returns a tensor unchanged, and converts a foreign array, if possible without a copy."""
    if isinstance(given, torch.Tensor):
        return dense_of(given, name)
    numpy = sys.modules.get("numpy")
    try:
        if numpy is not None and isinstance(given, numpy.ndarray):
            return _of_numpy(numpy, given, name)
        if hasattr(given, "__dlpack__") and not isinstance(given, type):
            return from_dlpack(given)
    except InvalidArgument:
        raise
    except Exception as error:  # whatever the other library raises
        raise InvalidArgument(
            f"{name}: torch cannot read this {type_name(given)}: {shortened(str(error))}"
        ) from None
    raise InvalidArgument(f"{name} must be {wanted}, got {type_name(given)}")


def _of_numpy(numpy: Any, array: Any, name: str) -> torch.Tensor:
    if isinstance(array, numpy.ma.MaskedArray):
        raise InvalidArgument(f"{name} must be an array without a mask, got {type_name(array)}")
    if array.dtype.kind not in "fiub":
        raise InvalidArgument(f"{name} must be an array of floats, got {array.dtype.name}")
    has_odd_strides = any(stride < 0 or stride % array.itemsize for stride in array.strides)
    # torch takes neither of the first two, and the kernels need aligned elements.
    if not array.dtype.isnative or has_odd_strides or not array.flags.aligned:
        array = numpy.array(array, dtype=array.dtype.newbyteorder("="), order="C", subok=False)
    elif not array.flags.writeable:
        # torch warns of read-only memory, although nothing writes to it.
        interface = array.__array_interface__
        writable = interface | {"data": (interface["data"][0], False)}
        array = numpy.asarray(SimpleNamespace(owner=array, __array_interface__=writable))
    return torch.from_numpy(array)


def _array_of_scalar(value: Any) -> object:
    numpy = sys.modules.get("numpy")
    return numpy.asarray(value) if numpy is not None and isinstance(value, numpy.generic) else value


def _like(given: object, first: torch.Tensor, name: str, first_name: str) -> torch.Tensor:
    """Returns a vector as a tensor, checked against the first one."""
    value = _tensor(_array_of_scalar(given), name)
    for what in ("dtype", "device", "shape"):
        mine, wanted = getattr(value, what), getattr(first, what)
        if mine != wanted:
            if what == "shape":
                mine, wanted = tuple(mine), tuple(wanted)
            raise InvalidArgument(
                f"{name} must have the {what} of {first_name}, {shortened(str(wanted))}, "
                f"got {shortened(str(mine))}"
            )
    return value


def _item(name: str, key: object) -> str:
    if isinstance(key, int) and abs(key) < 10**30:
        return f"{name}[{key}]"
    return f'{name}["{shortened(key if isinstance(key, str) else type_name(key))}"]'


def _wrong_device(name: str, value: torch.Tensor, first: torch.Tensor) -> InvalidArgument:
    return InvalidArgument(
        f"{name} must be on the device of the first entry, {first.device}, is on {value.device}"
    )


def _entry(value: object, name: str) -> torch.Tensor:
    """Returns one entry as a tensor. It must be dense and have a supported dtype."""
    tensor = _tensor(_array_of_scalar(value), name)
    if tensor.dtype not in _FLOATS and tensor.dtype not in _INTEGERS:
        raise InvalidArgument(
            f"{name} must be float32, float16, bfloat16, float64, an integer type or bool, got "
            f"{tensor.dtype}"
        )
    return tensor


def _form(first: Mapping[Any, object] | Sequence[object], name: str) -> Vectors:
    """Returns the entries of one vector, without any rows."""
    if not first:
        raise InvalidArgument(
            f"{name} must have at least one entry, got an empty {type_name(first)}"
        )
    items = first.items() if isinstance(first, Mapping) else enumerate(first)
    tensors = [(key, _entry(value, _item(name, key))) for key, value in items]
    entries = tuple(Entry(key, tensor.shape, tensor.dtype) for key, tensor in tensors)
    return Vectors([], entries, not isinstance(first, Mapping))


def _values(given: Any, form: Vectors, name: str, example: str) -> list[torch.Tensor]:
    """Returns the entries of one vector in the order of `form`, checked against `form`."""
    entries, kind = form.entries or (), "list" if form.is_list else "dict"
    if not isinstance(given, (list, tuple) if form.is_list else Mapping):
        raise InvalidArgument(f"{name} must be a {kind}, as {example}, got {type_name(given)}")
    given = dict(enumerate(given)) if form.is_list else given
    for entry in entries:
        if entry.key not in given:
            raise InvalidArgument(f"{_item(name, entry.key)} is missing")
    if len(given) > len(entries):
        known = {entry.key for entry in entries}
        other = next(key for key in given if key not in known)
        raise InvalidArgument(f"{_item(name, other)} is an entry that the first {kind} lacks")
    values = []
    for entry in entries:
        where = _item(name, entry.key)
        value = _entry(given[entry.key], where)
        if value.dtype != entry.dtype:
            raise InvalidArgument(f"{where} must have the dtype {entry.dtype}, got {value.dtype}")
        if value.shape != entry.shape:
            wanted, got = (shortened(str(tuple(shape))) for shape in (entry.shape, value.shape))
            raise InvalidArgument(f"{where} must have the shape {wanted}, got {got}")
        values.append(value)
    return values


def _of_stacks(given: Mapping[Any, object], name: str) -> Vectors:
    """Checks one dict of stacks [n, ...], as from torch.func.stack_module_state."""
    if not given:
        raise InvalidArgument(f"{name} must have at least one entry, got an empty dict")
    names = [_item(name, key) for key in given]
    stacks = [_entry(value, where) for where, value in zip(names, given.values(), strict=True)]
    for stack, where in zip(stacks, names, strict=True):
        if stack.dim() < 1 or stack.shape[0] != stacks[0].shape[:1].numel():
            raise InvalidArgument(
                f"{where} must be [n, ...] with the n of the first entry, "
                f"got the shape {shortened(str(tuple(stack.shape)))}. If the keys are the names of "
                "clients, pass by_client=True"
            )
        if stack.device != stacks[0].device:
            raise _wrong_device(where, stack, stacks[0])
    if stacks[0].shape[0] == 0:
        raise InvalidArgument(f"{names[0]} must be [n, ...] with n >= 1, got n = 0")
    entries = tuple(
        Entry(key, stack.shape[1:], stack.dtype) for key, stack in zip(given, stacks, strict=True)
    )
    return Vectors([*stacks], entries)
