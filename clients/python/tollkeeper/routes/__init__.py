"""Per-route rate limits, which run after authentication. Each module requires the framework it is named after."""
