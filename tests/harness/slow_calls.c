// Makes calls of a node wait. Load it with LD_PRELOAD, and set SLOW_CALLS to a directory. A file there delays one kind
// of call by the milliseconds that it contains, or until it is removed:
//
//     reads    reads from files at an offset, as the engines make them
//     fsyncs   fsync and fdatasync
//     logs     writes to stderr
//     dns      look-ups of names that end with .test, which all stand for 127.0.0.1

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define NEXT(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

enum { STEP_MS = 10 };

static void delay(const char *kind) {
    int error = errno, ms = 0;
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", getenv("SLOW_CALLS"), kind);
    FILE *file = fopen(path, "re");
    if (file) {
        if (fscanf(file, "%d", &ms) != 1) ms = 0;
        fclose(file);
    }
    for (; ms > 0 && access(path, F_OK) == 0; ms -= STEP_MS) usleep(STEP_MS * 1000);
    errno = error;
}

ssize_t pread64(int fd, void *buffer, size_t bytes, off64_t offset) {
    delay("reads");
    return NEXT(pread64)(fd, buffer, bytes, offset);
}

int fsync(int fd) {
    delay("fsyncs");
    return NEXT(fsync)(fd);
}

int fdatasync(int fd) {
    delay("fsyncs");
    return NEXT(fdatasync)(fd);
}

ssize_t write(int fd, const void *buffer, size_t bytes) {
    // This one is called too often to look it up each time.
    static __thread ssize_t (*next)(int, const void *, size_t);
    if (!next) next = NEXT(write);
    if (fd == STDERR_FILENO) delay("logs");
    return next(fd, buffer, bytes);
}

int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints, struct addrinfo **found) {
    if (name && strstr(name, ".test")) {
        delay("dns");
        name = "127.0.0.1";
    }
    return NEXT(getaddrinfo)(name, port, hints, found);
}
