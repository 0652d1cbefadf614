#!/usr/bin/env python3
"""Fills in the table of patterns with the answers of Erlang's `re`, which RabbitMQ uses.

    tests/differential/pattern_table.py ERL                     rewrites the table
    tests/differential/pattern_table.py ERL --random N --seed S appends N random patterns too

ERL is the path of `erl`. `cargo test -p menzil-core --lib pattern` then compares Menzil with the
table. To add a pattern, append a line that has a tab and the pattern.
"""

import argparse
import random
import subprocess
import tempfile
from pathlib import Path
from urllib.parse import unquote_to_bytes

TABLE = Path(__file__).resolve().parents[2] / "crates/core/src/policy/pattern/table.txt"

PROGRAM = """
{ok, [Names, Patterns]} = file:consult(hd(init:get_plain_arguments())),
Digit = fun(match) -> $1; (nomatch) -> $0 end,
[io:format("~s~n", [case re:compile(P) of
    {ok, R} -> [Digit(re:run(N, R, [{capture, none}])) || N <- Names];
    _ -> "-" end]) || P <- Patterns],
halt().
"""

ATOMS = r"""a a a b b c A B . . \. - _ é \w \W \d \s \S \h \v \n \N \R \x61 \141 \e \< \> { } ] {x} {,2}
    [ab] [^a] [a-c] []a] [[] [a-] [\w-] [^\W_] [\Q]\E] [[:alpha:]] [[:^upper:]] [\b] [A-b]
    \p{L} \P{Lu} \pN \Qa.\E \E (?#c) \1 \1 \2 \g{-1} \k<n>""".split()
ANCHORS = r"^ ^ $ $ \A \z \Z \b \B (?i) (?-i) (?s) (?m) (?x) (?U)".split()
OPENINGS = "( ( ( (?: (?= (?! (?<= (?<! (?> (?i: (?<n>".split()
QUANTIFIERS = "* + ? {2} {1,} {0,2} *? +? ?? *+ ++ ?+".split()


def random_pattern(chance: random.Random, depth: int = 0) -> str:
    parts = []
    for _ in range(chance.randint(1, 4 - depth)):
        kind = chance.random()
        if kind < 0.25:
            parts.append(chance.choice([*ANCHORS, "|", "|", "|"]))
            continue
        if kind < 0.5 and depth < 3:
            parts.append(f"{chance.choice(OPENINGS)}{random_pattern(chance, depth + 1)})")
        else:
            parts.append(chance.choice(ATOMS))
        if chance.random() < 0.3:
            parts.append(chance.choice(QUANTIFIERS))
    return "".join(parts)


def answers(erl: str, names: list[bytes], patterns: list[str]) -> list[str]:
    """For each pattern, a digit for each name, or "-" if the pattern is invalid."""

    def term(texts: list[bytes]) -> str:
        return "[" + ",".join(f"<<{','.join(map(str, text))}>>" for text in texts) + "].\n"

    with tempfile.NamedTemporaryFile("w") as file:
        file.write(term(names) + term([pattern.encode() for pattern in patterns]))
        file.flush()
        command = [erl, "-noshell", "-eval", PROGRAM, "-extra", file.name]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("erl")
    parser.add_argument("--random", type=int, default=0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--output", type=Path, default=TABLE)
    options = parser.parse_args()
    comment, names, *lines = TABLE.read_text(encoding="utf-8").splitlines()
    chance = random.Random(options.seed)
    patterns = [line.split("\t", 1)[1] for line in lines]
    patterns += [random_pattern(chance) for _ in range(options.random)]
    found = answers(options.erl, [unquote_to_bytes(name) for name in names.split("\t")], patterns)
    rows = [f"{answer}\t{pattern}" for answer, pattern in zip(found, patterns, strict=True) if answer != "-"]
    options.output.write_text("\n".join([comment, names, *rows, ""]), encoding="utf-8")
    print(f"{len(rows)} patterns; Erlang refused {len(patterns) - len(rows)}")


if __name__ == "__main__":
    main()
