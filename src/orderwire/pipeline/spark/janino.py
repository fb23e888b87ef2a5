"""Compiles this package's Java sources on the driver, so that Orderwire needs no jar."""

from functools import lru_cache
from pathlib import Path
from threading import RLock
from typing import Any

_compiling = RLock()
"""Two copies of a class are different types to Java, so each must be compiled only once."""


def compiled_class(jvm: Any, source: Path) -> Any:
    """Return the class that has the file's name. Executors cannot load it. Raises Py4JJavaError.

    The compiler is Spark's own Janino, which has neither generics nor lambdas.
    """
    with _compiling:
        return _compiled(jvm, source)


@lru_cache(maxsize=8)
def _compiled(jvm: Any, source: Path) -> Any:
    compiler = jvm.org.codehaus.janino.SimpleCompiler()
    compiler.cook(source.read_text(encoding="utf-8"))
    return compiler.getClassLoader().loadClass(source.stem)
