"""The mutants of a function, and the probes that show which tests can notice each of them.

A mutant is a slip that a programmer could make: a missing condition or statement, or a wrong operator or number.
Strings and assertions are left alone. A test can notice that `if ready:` has become `if True:` only if `ready` is false
at some point in it. The probes record that in one run of the tests, so most tests never run with most mutants.
"""

from __future__ import annotations

import ast
import copy
import hashlib
import operator
from collections import defaultdict
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from types import CodeType
from typing import Any

from attrs import Factory, define, frozen

PROBE = "_mutant_probe"
"""The global name under which probed code finds its `Probe`."""
BOUNDS = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
OPERATORS = {ast.Add: ast.Sub, ast.Sub: ast.Add, ast.Mult: ast.Div, ast.BitAnd: ast.BitOr, ast.BitOr: ast.BitAnd}
CALLS = {"min": "max", "max": "min", "any": "all", "all": "any"}
UNTOUCHED = (ast.Assert, ast.JoinedStr, ast.pattern, ast.arguments)


class When(Enum):
    """What must happen at the original code for a mutant to behave differently."""

    REACHED = auto()
    TRUE = auto()
    FALSE = auto()
    EQUAL = auto()


@frozen(eq=False)
class Function:
    """A function or a method, with whatever is nested in it."""

    file: str
    classes: tuple[str, ...]
    node: ast.FunctionDef | ast.AsyncFunctionDef

    @property
    def name(self) -> str:
        return ".".join((*self.classes, self.node.name))

    @property
    def first_line(self) -> int:
        """The line at which its code object begins."""
        return min(each.lineno for each in (self.node, *self.node.decorator_list))

    def digest(self) -> str:
        """Return a key that changes with the function's code, but not with its comments or its place in the file."""
        return digest(self.file, self.name, ast.dump(self.node))

    def compile(self, edited: ast.stmt) -> CodeType:
        """Return the code object of an edited copy of this function."""
        for name in reversed(self.classes):
            wrapper = ast.parse(f"class {name}: pass").body[0]
            assert isinstance(wrapper, ast.ClassDef)
            wrapper.body = [edited]
            edited = wrapper
        module = ast.parse("from __future__ import annotations")
        module.body.append(edited)
        code = compile(ast.fix_missing_locations(module), self.file, "exec")
        return next(each for each in _code_in(code) if each.co_qualname == self.name)


@frozen(eq=False)
class Mutant:
    """A function in which one node is replaced."""

    key: str
    function: Function
    old: ast.expr | ast.stmt
    new: ast.expr | ast.stmt
    when: When

    def code(self) -> CodeType:
        return self.function.compile(copy.deepcopy(self.function.node, {id(self.old): self.new}))

    def __str__(self) -> str:
        place = f"{self.function.file}:{self.old.lineno} {self.function.name}"
        return f"{place}: {ast.unparse(self.old)}  ->  {ast.unparse(self.new)}"


def digest(*texts: str) -> str:
    return hashlib.sha256("\0".join(texts).encode()).hexdigest()[:12]


def _code_in(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _code_in(constant)


def functions_in(file: str, source: str) -> list[Function]:
    """Return the functions and methods of a module."""

    def find(body: Sequence[ast.stmt], classes: tuple[str, ...]) -> Iterator[Function]:
        for node in body:
            if isinstance(node, ast.ClassDef):
                yield from find(node.body, (*classes, node.name))
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                yield Function(file, classes, node)

    return list(find(ast.parse(source).body, ()))


Edit = tuple[ast.expr | ast.stmt, ast.expr | ast.stmt, When]


def mutants_of(function: Function) -> list[Mutant]:
    """Return the mutants of a function, in the order of its lines."""
    assigned = {each.arg for each in ast.walk(function.node.args) if isinstance(each, ast.arg)}
    edits: list[Edit] = []
    for statement in function.node.body:
        for node in _walk(statement):
            edits += _condition_edits(node)
            edits += _value_edits(node)
            if isinstance(node, ast.stmt) and _can_be_left_out(node, assigned):
                edits.append((node, ast.Pass(), When.REACHED))
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                assigned.add(node.id)
    prefix = function.digest()
    return [Mutant(f"{prefix}.{number}", function, *edit) for number, edit in enumerate(edits)]


def _walk(node: ast.AST) -> Iterator[ast.AST]:
    if isinstance(node, UNTOUCHED):
        return
    yield node
    for child in ast.iter_child_nodes(node):
        if child is not getattr(node, "annotation", None) and child is not getattr(node, "returns", None):
            yield from _walk(child)


def _can_be_left_out(statement: ast.stmt, assigned: set[str]) -> bool:
    """Return False for statements whose absence any test would notice, such as the first assignment of a variable."""
    if isinstance(statement, ast.Assign):
        names = [each for target in statement.targets for each in ast.walk(target) if isinstance(each, ast.Name)]
        return all(name.id in assigned for name in names if isinstance(name.ctx, ast.Store))
    if isinstance(statement, ast.Expr):
        return isinstance(statement.value, ast.Call | ast.Await)
    return isinstance(statement, ast.AugAssign | ast.Delete | ast.Break | ast.Continue)


def _condition_edits(node: ast.AST) -> Iterator[Edit]:
    if isinstance(node, ast.If | ast.IfExp):
        yield from _forced(node.test)
    elif isinstance(node, ast.comprehension):
        for condition in node.ifs:
            yield from _forced(condition)
    elif isinstance(node, ast.match_case) and node.guard is not None:
        yield from _forced(node.guard)
    elif isinstance(node, ast.Return | ast.Assign) and isinstance(node.value, ast.Compare | ast.UnaryOp):
        if isinstance(node.value, ast.Compare) or isinstance(node.value.op, ast.Not):
            yield from _forced(node.value)
    elif isinstance(node, ast.BoolOp):
        is_and = isinstance(node.op, ast.And)
        for operand in node.values:
            yield operand, ast.Constant(is_and), When.FALSE if is_and else When.TRUE


def _forced(condition: ast.expr) -> Iterator[Edit]:
    """Make a condition always true and always false, unless the mutants of its operands are the subtler ones."""
    joined_by = type(condition.op) if isinstance(condition, ast.BoolOp) else None
    if joined_by is not ast.And:
        yield condition, ast.Constant(value=True), When.FALSE
    if joined_by is not ast.Or:
        yield condition, ast.Constant(value=False), When.TRUE


def _value_edits(node: ast.AST) -> Iterator[Edit]:
    match node:
        case ast.Compare(left, ops, comparators):
            for index, op in enumerate(ops):
                if type(op) in BOUNDS:
                    changed = [*ops[:index], BOUNDS[type(op)](), *ops[index + 1 :]]
                    yield node, ast.Compare(left, changed, comparators), When.EQUAL if len(ops) == 1 else When.REACHED
        case ast.BinOp(left, sign, right) if type(sign) in OPERATORS:
            yield node, ast.BinOp(left, OPERATORS[type(sign)](), right), When.REACHED
        case ast.Call(ast.Name(name), arguments, keywords) if name in CALLS:
            yield node, ast.Call(ast.Name(CALLS[name], ast.Load()), arguments, keywords), When.REACHED
        case ast.Constant(bool(value)):
            yield node, ast.Constant(not value), When.REACHED
        case ast.Constant(int(number) | float(number)):
            yield node, ast.Constant(number + 1), When.REACHED


@define
class Probe:
    """Collects the keys of the mutants that would have changed something. Probed code calls the methods."""

    hits: set[str] = Factory(set)

    def reached(self, key: str, value: Any = None) -> Any:
        self.hits.add(key)
        return value

    def true(self, key: str, value: Any) -> Any:
        if value:
            self.hits.add(key)
        return value

    def false(self, key: str, value: Any) -> Any:
        if not value:
            self.hits.add(key)
        return value

    def equal(self, key: str, comparison: str, left: Any, right: Any) -> Any:
        if left == right:
            self.hits.add(key)
        return getattr(operator, comparison)(left, right)


def probed(function: Function, mutants: Sequence[Mutant]) -> CodeType:
    """Return code that behaves like the function, and reports to the module's `Probe`."""
    copies: dict[int, Any] = {}
    tree = copy.deepcopy(function.node, copies)
    watched = defaultdict(list)
    for mutant in sorted(mutants, key=lambda each: each.when is not When.EQUAL):  # that probe needs the bare comparison
        watched[copies[id(mutant.old)]].append(mutant)

    class Probing(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> Any:
            result: Any = self.generic_visit(node)
            for mutant in watched.get(node, ()):
                if isinstance(node, ast.stmt):
                    return [ast.Expr(_call_probe(mutant)), node]
                if mutant.when is When.EQUAL:
                    comparison = type(result.ops[0]).__name__.lower().replace("te", "e")
                    result = _call_probe(mutant, ast.Constant(comparison), result.left, result.comparators[0])
                else:
                    result = _call_probe(mutant, result)
            return result

    return function.compile(Probing().visit(tree))


def _call_probe(mutant: Mutant, *arguments: ast.expr) -> ast.Call:
    method = ast.Attribute(ast.Name(PROBE, ast.Load()), mutant.when.name.lower(), ast.Load())
    return ast.Call(method, [ast.Constant(mutant.key), *arguments], [])
