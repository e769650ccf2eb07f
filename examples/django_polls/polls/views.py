from django.db import transaction
from django.http import HttpResponse, HttpResponseBadRequest
from django.shortcuts import get_object_or_404
from django.views.decorators.http import require_POST

from .models import Question
from .tasks import count_votes


def detail(request, question_id):
    question = get_object_or_404(Question, pk=question_id)
    return HttpResponse(f"{question.text} {question.summary}\n", content_type="text/plain")


@require_POST
def vote(request, question_id):
    question = get_object_or_404(Question, pk=question_id, is_open=True)
    if not (choice := request.POST.get("choice")):
        return HttpResponseBadRequest("Send a choice.\n")
    with transaction.atomic():
        question.vote_set.create(choice=choice)
        count_votes.enqueue(question.id)
    return HttpResponse("Thank you.\n", content_type="text/plain", status=202)
