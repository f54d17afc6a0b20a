"""What the launcher and the workers share: validation, task loading, requests and results."""
