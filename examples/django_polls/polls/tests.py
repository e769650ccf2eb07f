from django.test import TestCase

from dida.testing import local_client


class VoteTests(TestCase):
    fixtures = ["questions"]

    def setUp(self):
        self.enterContext(local_client())  # tasks run in this process, and in the test's transaction

    def test_a_vote_is_counted(self):
        self.client.post("/polls/1/vote/", {"choice": "tea"})
        self.assertContains(self.client.get("/polls/1/"), "tea: 1")
