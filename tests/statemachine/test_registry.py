"""The registry alone declares everything, because commands such as `runstate backup` import no more than that."""

from runstate_statemachine import registry
from tests.source_files import modules


def test_registry_imports_every_module_of_the_sub_packages():
    """It would miss a folder that has no `__init__.py`."""
    files = {".".join(path.with_suffix("").parts[1:]).removesuffix(".__init__") for path in modules("statemachine")}
    assert [module.__name__ for module in registry.PRIMITIVES] == sorted(name for name in files if name.count(".") > 1)
