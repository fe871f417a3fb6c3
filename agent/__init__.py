"""The `coterie agent` daemon and the APIs that it serves.

`attach` serves the same HTTP API from a node that is embedded in an application.
"""

__all__ = ["attach"]

# Type checkers treat this name as true. The HTTP client must be importable without the server.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from coterie.agent.embedded import attach
else:

    def __getattr__(name: str) -> object:
        """Import `attach` on first use."""
        if name != "attach":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from coterie import _import_lazily

        try:
            return _import_lazily("coterie.agent.embedded").attach
        except ModuleNotFoundError as error:
            from coterie.node.logs.hints import install_command

            text = f"attach requires {error.name}; try: {install_command('agent')}"
            raise ModuleNotFoundError(text, name=error.name) from None
