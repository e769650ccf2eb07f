from datetime import timedelta

from django.db import transaction
from django.db.models import Count
from django.utils import timezone

from .models import Question

try:
    from django.tasks import task
except ImportError:  # before Django 6
    from django_tasks import task


@task
def count_votes(question_id: int):
    """Store and return the current standing of a poll."""
    with transaction.atomic():
        question = Question.objects.select_for_update().get(pk=question_id)
        counts = question.vote_set.values_list("choice").annotate(votes=Count("id")).order_by("-votes", "choice")
        question.summary = ", ".join(f"{choice}: {votes}" for choice, votes in counts) or "no votes yet"
        question.save()
    return question.summary


@task
async def close_old_polls(days: int):
    """Close the polls that are older than so many days, and return their number."""
    old = Question.objects.filter(is_open=True, published__lt=timezone.now() - timedelta(days=days))
    return await old.aupdate(is_open=False)
