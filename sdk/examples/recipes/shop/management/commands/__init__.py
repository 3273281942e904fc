"""Django makes each module here a command of `manage.py`."""
