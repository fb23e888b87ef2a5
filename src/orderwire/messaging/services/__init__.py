"""Request/reply between participants."""
