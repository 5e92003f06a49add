"""Writes all mutants that cargo-mutants proposes into one copy of the source, each behind a switch.

cargo-mutants itself compiles the library and its tests again for each mutant, which would take days. The copy
is compiled once, and the environment of a test selects its mutant (SWITCH). For example, `a < b` becomes

    match (&a, &b) { (l, r) => { let v = *l < *r; if v != (*l <= *r) && on(7) { !v } else { v } } }

A comparison asks for its switch only if the mutant gives another result. A test that never asks for a switch
cannot notice the mutant, and is not run for it.

Unlike cargo-mutants, which replaces text, this keeps the grouping of an expression whose operator it replaces.
"""

import bisect
import itertools
import json
import subprocess
from collections import Counter, defaultdict
from dataclasses import dataclass

import tree_sitter
import tree_sitter_rust

PARSER = tree_sitter.Parser(tree_sitter.Language(tree_sitter_rust.language()))
SWITCHES = 1 << 14
COMPARISONS = ("==", "!=", "<", "<=", ">", ">=")
# A mutant that does not compile is no defect that somebody could write.
UNVIABLE = "does not compile"
# These mutants may compile, but cannot be put behind a switch.
UNSWITCHABLE = "cannot have a switch"
# This module is added to the copy. MUTANT=7 switches on mutant 7. MUTANTS_REACHED=FILE appends the number of each
# mutant to the file when it could first have had an effect.
SWITCH = r"""
use std::io::Write;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether a mutant is known to be off.
static OFF: [AtomicBool; SWITCHES] = [const { AtomicBool::new(false) }; SWITCHES];

#[inline(always)]
pub fn on(mutant: usize) -> bool {
    !OFF[mutant].load(Ordering::Relaxed) && look_up(mutant)
}

#[cold]
fn look_up(mutant: usize) -> bool {
    static CHOSEN: OnceLock<Option<usize>> = OnceLock::new();
    if *CHOSEN.get_or_init(|| std::env::var("MUTANT").ok()?.parse().ok()) == Some(mutant) {
        return true;
    }
    OFF[mutant].store(true, Ordering::Relaxed);
    if let Some(path) = std::env::var_os("MUTANTS_REACHED") {
        // Some tests use up all descriptors.
        let file = std::fs::OpenOptions::new().append(true).open(path);
        let _ = file.and_then(|mut file| file.write_all(format!("{mutant}\n").as_bytes()));
    }
    false
}
""".replace("SWITCHES", str(SWITCHES))


@dataclass
class Mutant:
    number: int
    # The name has no line number, so that survivors.txt outlasts most changes of the source.
    name: str
    file: str
    function: str
    span: dict
    genre: str
    replacement: str
    left_out: str = ""

    @property
    def on(self):
        return f"crate::switch::on({self.number})"


def read_mutants(listing, numbers):
    """Mutants from the output of `cargo mutants --list --json`. Each keeps the number that `numbers` has for its
    name, so that a change of the source does not make cargo compile all other files again."""
    mutants, seen = [], Counter()
    for each in json.loads(listing):
        name = f"{each['file']}: {' '.join(each['name'].split(': ', 1)[1].split())}"
        seen[name] += 1
        name += f" ({seen[name]})" if seen[name] > 1 else ""
        number = numbers.setdefault(name, len(numbers))
        function = (each["function"] or {}).get("function_name", "")
        mutants.append(Mutant(number, name, each["file"], function, each["span"], each["genre"], each["replacement"]))
    assert len(numbers) <= SWITCHES
    return mutants


def ancestors(node):
    while node:
        yield node
        node = node.parent


def arms(block):
    return (child for child in block.children if child.type == "match_arm")


def is_constant(node):
    """Whether the compiler evaluates the node."""
    for each in ancestors(node):
        if each.type in ("const_item", "static_item", "const_block", "enum_variant", "array_type"):
            return True
        if each.parent and each.parent.type == "array_expression" and each == each.parent.child_by_field_name("length"):
            return True
        if each.type == "function_item":
            return any(child.type == "function_modifiers" and b"const" in child.text for child in each.children)
    return False


class File:
    """A source file with its mutants. A piece of the result is a text, the mutant to which only this text
    belongs, and the mutants of the innermost expression that was rewritten around it."""

    def __init__(self, source, mutants):
        self.source, self.root = source, PARSER.parse(source).root_node
        self.lines = source.splitlines(keepends=True)
        self.line_starts = [0, *itertools.accumulate(map(len, self.lines))]
        self.sites = defaultdict(list)
        for mutant in mutants:
            if not mutant.left_out and (node := self.site(mutant)):
                self.sites[node.id].append(mutant)

    def offset(self, position):
        line = position["line"] - 1
        return self.line_starts[line] + len(self.lines[line].decode()[: position["column"] - 1].encode())

    def site(self, mutant):
        """The node that is rewritten for a mutant; nothing if the mutant is left out."""
        start, end = self.offset(mutant.span["start"]), self.offset(mutant.span["end"])
        wanted = {
            "FnValue": ("function_item",),
            "BinaryOperator": ("binary_expression", "compound_assignment_expr", "let_chain"),
            "UnaryOperator": ("unary_expression", "negative_literal"),
            "MatchArm": ("match_arm",),
            "MatchArmGuard": ("match_arm",),
            "StructField": ("field_initializer", "shorthand_field_initializer"),
        }[mutant.genre]
        # The span of a field or an arm includes the comma behind it, and that of a body may include items.
        first = self.root.descendant_for_byte_range(start, end if mutant.genre == "FnValue" else start + 1)
        node = next((each for each in ancestors(first) if each.type in wanted), None)
        if node is None or node.type == "negative_literal" or is_constant(node):
            mutant.left_out = UNSWITCHABLE
        elif node.type == "let_chain":
            mutant.left_out = UNVIABLE if "let_condition" in (child.type for child in node.children) else UNSWITCHABLE
        elif mutant.genre == "MatchArm" and not any(arm.children[0].text == b"_" for arm in arms(node.parent)):
            mutant.left_out = UNVIABLE
        elif node.type == "function_item" and (result := node.child_by_field_name("return_type")):
            mutant.left_out = UNSWITCHABLE if b"impl " in result.text else ""
        if mutant.left_out:
            return None
        if node.type == "function_item":
            return node.child_by_field_name("body")
        return node.child_by_field_name("pattern") if node.type == "match_arm" else node

    def pieces(self, node=None, around=()):
        node = node or self.root
        mutants = self.sites.get(node.id)
        if not mutants:
            yield from self.unchanged(node, node.children, node.start_byte, around)
            return
        for part in getattr(self, node.type)(node, mutants):
            if isinstance(part, str):
                yield part.encode(), None, mutants
            elif isinstance(part, tuple):
                yield part[1].encode(), part[0], mutants
            elif isinstance(part, list):
                yield from self.unchanged(node, part, part[0].start_byte, around)
            else:
                yield from self.pieces(part, mutants)

    def unchanged(self, node, children, at, around):
        for child in children:
            yield self.source[at : child.start_byte], None, around
            yield from self.pieces(child, around)
            at = child.end_byte
        if not node.children:
            yield self.source[at : node.end_byte], None, around
        elif node.type.endswith(("comment", "literal")):
            yield self.source[at : node.end_byte], None, around

    # Each of the following methods rewrites one type of node. It yields common text, text of one mutant, a
    # node, or a list of children of the node.

    def block(self, node, mutants):
        yield "{"
        for mutant in mutants:
            yield mutant, f" if {mutant.on} {{ return {mutant.replacement}; }}"
        yield " "
        yield node.children[1:]

    def binary_expression(self, node, mutants):
        left, operator, right = map(node.child_by_field_name, ("left", "operator", "right"))
        operator = operator.type
        if operator in ("&&", "||"):
            goes_on = "l" if operator == "&&" else "!l"
            yield from ("({ let l: bool = ", left, f"; if {goes_on} != {mutants[0].on} {{ ", right, " } else { l } })")
        elif operator in COMPARISONS:
            yield from ("(match (&(", left, "), &(", right, f")) {{ (l, r) => {{ let v = *l {operator} *r; ")
            for mutant in mutants:
                yield mutant, f"if v != (*l {mutant.replacement} *r) && {mutant.on} {{ !v }} else "
            yield "{ v } } })"
        else:
            yield from ("(match (", left, ", ", right, ") { (l, r) => ")
            yield from self.choice(mutants, lambda sign: [f"l {sign} r"], operator)
            yield " })"

    def compound_assignment_expr(self, node, mutants):
        left, operator, right = map(node.child_by_field_name, ("left", "operator", "right"))
        yield from ("(match (", right, ") { r => ")
        yield from self.choice(mutants, lambda sign: [left, f" {sign} r"], operator.type)
        yield " })"

    def choice(self, mutants, branch, operator):
        """The original comes first, so that the compiler blames a mutant for a result of another type."""
        yield f"if !({' | '.join(mutant.on for mutant in mutants)}) {{ "
        yield from branch(operator)
        yield " } else "
        for mutant in mutants:
            parts = (part if isinstance(part, str) else part.text.decode() for part in branch(mutant.replacement))
            yield mutant, f"if {mutant.on} {{ {''.join(parts)} }} else "
        yield "{ unreachable!() }"

    def unary_expression(self, node, mutants):
        operator, value = node.children[0].type, node.children[-1]
        yield from ("(match (", value, f") {{ v => if !{mutants[0].on} {{ {operator}v }} else {{ v }} }})")

    def match_pattern(self, node, mutants):
        guard = node.child_by_field_name("condition")
        if not guard:
            yield from (node.children, f" if !{mutants[0].on}")
            return
        yield from (node.children[:-1], " ({ let v: bool = ", guard, "; ")
        for mutant in mutants:
            yield mutant, f"if v != {mutant.replacement} && {mutant.on} {{ !v }} else "
        yield "{ v } })"

    def field_initializer(self, node, mutants):
        name, value = node.children[0].text.decode(), node.children[-1]
        kind = node.parent.parent.child_by_field_name("name").text.decode()
        base = next(child for child in node.parent.children if child.type == "base_field_initializer").text.decode()
        yield from (f"{name}: if !{mutants[0].on} {{ ", value, " } else ")
        yield mutants[0], f"{{ ({kind} {{ {base} }}).{name} }}"

    shorthand_field_initializer = field_initializer


def errors(copy, cargo):
    result = subprocess.run([*cargo, "--message-format=json"], cwd=copy, capture_output=True, text=True)
    messages = (json.loads(line).get("message") for line in result.stdout.splitlines())
    found = [message for message in messages if message and message["level"] == "error" and message["spans"]]
    assert found or result.returncode == 0, f"cargo has failed without an error in the source: {result.stderr}"
    return found


def blame(error, woven):
    """Leaves out the mutant that has caused an error, or else all mutants of the expression."""
    spans = sorted(error["spans"], key=lambda span: not span["is_primary"])
    hit = []
    for span in (span for span in spans if span["file_name"] in woven):
        ends, pieces = woven[span["file_name"]]
        hit.append(pieces[bisect.bisect_right(ends, span["byte_start"])])
    if culprit := next((own for _, own, _ in hit if own), None):
        culprit.left_out = UNVIABLE
    elif hit:
        for mutant in hit[0][2]:
            mutant.left_out = mutant.left_out or UNSWITCHABLE


def write(path, content):
    """Keeps the time of a file that has this content, so that cargo does not compile it again."""
    if not path.exists() or path.read_bytes() != content:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def weave(root, copy, mutants, check):
    """Writes the library with the mutants into `copy`, and leaves out mutants until the command `check` passes."""
    write(copy / "src/switch.rs", SWITCH.encode())
    lints = b"#![allow(warnings, arithmetic_overflow, unconditional_panic)]\n"
    write(copy / "src/lib.rs", lints + (root / "src/lib.rs").read_bytes() + b"mod switch;\n")
    by_file = defaultdict(list)
    for mutant in mutants:
        by_file[mutant.file].append(mutant)
    while True:
        woven = {}
        for name, its_mutants in by_file.items():
            pieces = list(File((root / name).read_bytes(), its_mutants).pieces())
            woven[name] = list(itertools.accumulate(len(text) for text, _, _ in pieces)), pieces
            write(copy / name, b"".join(text for text, _, _ in pieces))
        before = sum(not mutant.left_out for mutant in mutants)
        print(f"mutants: compiling {before} of {len(mutants)}", flush=True)
        found = errors(copy, check)
        if not found:
            return
        for error in found:
            blame(error, woven)
        assert sum(not mutant.left_out for mutant in mutants) < before, found[0]["rendered"]
