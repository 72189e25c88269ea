"""Label values and regular expressions on which dialects disagree."""

import random

VALUES = [*"aAbk1-[]{&^ \né", *"ab aab a-b a&b a{,2} x[1] <none> none café /api/{id}".split(), "a\nb"]
KNOWN = r"/api/{id} \<none\> x[[].* [a&&b]+ caf\b.* \Qa&b\E \p{^L} \141 a{,2} a.b \w+ [^[]".split()
PIECES = r"""
    a b A k 1 - & é . .* * + ? | ( ) (?: (?i) (?m) (?-s) ^ $ [ [^ ] { } {2} {1,} {,2} [a-k] [[:^lower:]]
    \b \B \w \W \d \s \n \Q \E \z \pL \P{Lu} \x61 \055 \[
""".split()


def at_random(count: int) -> list[str]:
    """Always the same ones. Some are malformed."""
    chance = random.Random(1)
    return ["".join(chance.choices(PIECES, k=1 + number % 5)) for number in range(count)]
