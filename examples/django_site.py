"""A Django application with sessions and a rate limit. README.md shows how to run it."""

import os
import sys

from django.conf import settings
from django.core.cache import cache
from django.core.management import execute_from_command_line
from django.http import JsonResponse
from django.urls import path

REQUESTS_PER_MINUTE = int(os.environ.get("REQUESTS_PER_MINUTE", "").strip() or 10)

settings.configure(
    # Only these two settings are about RushKV.
    CACHES={"default": {"BACKEND": "rushkv.django.Cache", "OPTIONS": {"prefix": "app/django/"}}},
    SESSION_ENGINE="rushkv.django",
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["localhost", "127.0.0.1"],
    SECRET_KEY="only for this example",
)


def count_request(address):
    """Return the number of requests in this address's current minute."""
    key = f"requests/{address}"
    while not cache.add(key, 1, timeout=60):
        try:
            return cache.incr(key)
        except ValueError:
            pass  # the minute has just ended
    return 1


def visit(request):
    requests = count_request(request.META["REMOTE_ADDR"])
    if requests > REQUESTS_PER_MINUTE:
        return JsonResponse({"error": "too many requests"}, status=429)
    request.session["visits"] = request.session.get("visits", 0) + 1
    return JsonResponse({"visits": request.session["visits"], "requests": requests})


urlpatterns = [path("", visit)]

if __name__ == "__main__":
    execute_from_command_line(sys.argv)
