"""The application's access to replicated values: batches, typed views and subscriptions."""
