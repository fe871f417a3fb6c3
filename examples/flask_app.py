"""Flask under gunicorn: all workers share a request counter.

pip install flask gunicorn
gunicorn --chdir examples --preload --workers 4 flask_app:app
curl -X POST http://127.0.0.1:8000/

"""

from typing import Any

from flask import Flask

from coterie import BlockingNode, Config

# With `--preload`, gunicorn imports this module once and then forks. Each worker rejoins.
node = BlockingNode(Config.local("flask-example"), after_fork="rejoin").start()
app = Flask(__name__)


@app.post("/")
def count() -> dict[str, Any]:
    """Count this request."""
    node.counter("requests").increment()
    return show()


@app.get("/")
def show() -> dict[str, Any]:
    """Return the cluster-wide request count and the list of workers."""
    workers = {member.name: member.state for member in node.members()}
    return {"requests": node.counter("requests").value, "workers": workers}
