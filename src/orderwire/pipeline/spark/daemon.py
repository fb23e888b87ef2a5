"""The program that forks the Python workers of a local session."""

from orderwire.pipeline.spark import compat

if __name__ == "__main__":
    compat.run_worker_daemon()
