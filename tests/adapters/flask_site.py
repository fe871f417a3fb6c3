"""A Flask site with sessions, served by gunicorn in the tests."""

from flask import Flask, session
from flask_session import Session

from coterie.adapters import shared_node
from coterie.adapters.cachelib import CoterieCache

app = Flask(__name__)
app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=CoterieCache("sessions", wait=True))
Session(app)


@app.get("/")
def visit():
    session["visits"] = session.get("visits", 0) + 1
    return {"visits": session["visits"]}


@app.get("/workers")
def workers():
    return {"alive": sum(member.state == "alive" for member in shared_node().members())}


@app.get("/leave")
def leave():
    session.clear()
    return {}
