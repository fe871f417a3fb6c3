"""The application's access to replicated values: batches, typed views and subscriptions.

* *Record type*: a type with named fields, such as a pydantic model, a dataclass or a `TypedDict`.
"""
