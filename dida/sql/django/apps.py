"""The Django `AppConfig` of `dida.sql.django`."""

from django.apps import AppConfig

from dida.base.adapters import install_outbox_hooks
from dida.sql.django import commit_hooks


class SqlConfig(AppConfig):  # type: ignore[misc]
    """Configures the app, and labels it `dida_sql` instead of the default, which would be `django`."""

    name = "dida.sql.django"
    label = "dida_sql"
    verbose_name = "DIDA"

    def ready(self) -> None:
        """Install the hooks for sending tasks through the outbox.

        This must happen at startup. A framework such as Celery may not import its DIDA adapter until after the first
        commit.
        """
        install_outbox_hooks()
        commit_hooks.install()
