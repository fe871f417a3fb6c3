"""A FastAPI application that counts likes in two ways, one of which loses updates.

`test_likes.py` finds the bug in the simulator.
"""

from fastapi import FastAPI

from coterie import AsyncioNode


def create_app(node: AsyncioNode) -> FastAPI:
    """Build the application on `node`, which is real in production and simulated in tests."""
    app = FastAPI()

    @app.post("/naive/{post}")
    def like_naively(post: str) -> None:
        """Read, modify and write. This is the bug: of concurrent writes, only the last survives."""
        likes = node.map("naive likes", type=int)
        likes[post] = likes.get(post, 0) + 1

    @app.get("/naive/{post}")
    def count_naively(post: str) -> int:
        return node.map("naive likes", type=int).get(post, 0)

    @app.post("/likes/{post}")
    async def like(post: str) -> None:
        """Increment a counter, which merges concurrent changes, and wait until it is on disk."""
        node.ormap("likes").counter(post).increment()
        await node.sync()

    @app.get("/likes/{post}")
    async def count(post: str) -> int:
        return node.ormap("likes").counter(post).value

    return app
