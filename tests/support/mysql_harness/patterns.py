"""Random patterns for LIKE and for regular expressions, many of them invalid."""

from pymysql.converters import escape_str

_IN_SET = r"a b ü A-Z a-b b-a - - ^ $ . & && : { } | \d \w \s \W \] \\ \- \n [ [:alpha:] [:digit:]"
_IN_SET += " [:upper:] [:lower:] [:alnum:] [:space:] [:blank:] [:punct:] [:xdigit:] !-/"
_ATOMS = r"a a a b b ü 1 . . \. \\ \d \D \w \W \s \S \n \t \- \$ \_ - : & # \x61 \1 \p{L} ] }"
_ANCHORS = r"^ $ \b \B \A \z (?i) (?=a) | | ( ) {"
_REPEATS = "* + ? *? +? ?? {2} {1,} {0,2} {1,2}? {2,1} {,2} {0} *+ **"


def _regular(rng, depth):
    pieces = []
    for _ in range(rng.randint(1, 3)):
        match rng.choices(("atom", "set", "group", "anchor"), (6, 3, 2 * depth, 2))[0]:
            case "atom":
                pieces.append(rng.choice([" ", *_ATOMS.split()]))
            case "set":
                members = rng.choices([" ", *_IN_SET.split()], k=rng.randint(1, 3))
                pieces.append(f"[{rng.choice(['', '', '^'])}{''.join(members)}]")
            case "group":
                options = (_regular(rng, depth - 1) for _ in range(rng.randint(1, 2)))
                pieces.append(f"({rng.choice(['', '', '?:'])}{'|'.join(options)})")
            case "anchor":
                pieces.append(rng.choice(_ANCHORS.split()))
        if rng.random() < 0.3:
            pieces.append(rng.choice(_REPEATS.split()))
    return "".join(pieces)


def statement(rng):
    """Return a statement that applies one pattern to many texts."""
    pattern = escape_str(_regular(rng, 1))
    wildcards = escape_str("".join(rng.choices("ab%%__\\|.ü", k=rng.randint(0, 4))))
    replacement = escape_str(rng.choice(["", "-", "<$0>", "<$1>", "\\$", "\\\\", "\\1", "$"]))
    call = rng.choice(
        [
            f"t REGEXP {pattern}",
            f"REGEXP_SUBSTR(t, {pattern})",
            f"REGEXP_REPLACE(t, {pattern}, {replacement})",
            rng.choice(
                [f"t LIKE {wildcards}", f"t LIKE {wildcards} ESCAPE '|'", f"{wildcards} LIKE t"]
            ),
        ]
    )
    return f"SELECT t, {call} AS v FROM texts WHERE rarity <= {rng.choice([0, 1, 1, 2])}"
