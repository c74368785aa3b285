/* Fault injection for tests, loaded with LD_PRELOAD and controlled through ctypes. It counts the calls of Python and
 * SQLite that change the disk, can make one of them fail, and can trace them. It can also shift the wall clock. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { KILL = 0, TORN = -1 }; /* Any positive fault is an errno value. */

static long calls, fail_at, sticky;
static int fault, skips_syncs, trace_fd = -1;

void faults_arm(long at, int what, int keeps_failing) { calls = 0, fail_at = at, fault = what, sticky = keeps_failing; }
long faults_calls(void) { return calls; }
void faults_skip_syncs(int skips) { skips_syncs = skips; } /* They are then neither counted nor made to fail. */
void faults_trace(int fd) { trace_fd = fd; }

static int due(void) {
    calls++;
    return fail_at && (calls == fail_at || (sticky && calls > fail_at));
}

/* Returns 1 and sets errno if this call must fail. Kills the process instead if the fault is KILL or TORN. */
static int goes_wrong(void) {
    if (!due()) return 0;
    if (fault <= 0) raise(SIGKILL);
    errno = fault;
    return 1;
}

/* Logs a successful call as the line "call path target offset size", followed by the bytes that it wrote. */
static void trace(const char *call, const char *path, const char *target, off_t at, const void *data, size_t size) {
    static char line[2 * PATH_MAX + 64];
    if (trace_fd < 0) return;
    int length = snprintf(line, sizeof line, "%s %s %s %ld %zu\n", call, path, target, (long)at, size);
    struct iovec parts[] = {{line, length}, {(void *)data, size}};
    if (writev(trace_fd, parts, 2) != (ssize_t)(length + size)) abort();
}

static void trace_of(const char *call, int fd, off_t at, const void *data, size_t size) {
    char link[64], path[PATH_MAX];
    if (trace_fd < 0) return;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    path[length < 0 ? 0 : length] = 0;
    trace(call, path, "", at, data, size);
}

static int is_file(int fd) {
    struct stat status;
    return fd > 2 && fstat(fd, &status) == 0 && S_ISREG(status.st_mode); /* Skip stdin, stdout and stderr. */
}

#define REAL(name, type, ...) ((type (*)(__VA_ARGS__))dlsym(RTLD_NEXT, #name))

#define WRITES(name, parameters, arguments, half, place, ...)            \
    ssize_t name parameters {                                            \
        ssize_t(*real) parameters = REAL(name, ssize_t, __VA_ARGS__);    \
        if (!is_file(fd) || trace_fd == fd) return real arguments;       \
        if (fail_at && fault == TORN && calls + 1 == fail_at) real half; \
        if (goes_wrong()) return -1;                                     \
        ssize_t written = real arguments;                                \
        if (written > 0) trace_of("write", fd, place, data, written);    \
        return written;                                                  \
    }
WRITES(write, (int fd, const void *data, size_t size), (fd, data, size), (fd, data, size / 2),
       lseek(fd, 0, SEEK_CUR) - written, int, const void *, size_t)
WRITES(pwrite, (int fd, const void *data, size_t size, off_t at), (fd, data, size, at), (fd, data, size / 2, at), at,
       int, const void *, size_t, off_t)
WRITES(pwrite64, (int fd, const void *data, size_t size, off64_t at), (fd, data, size, at), (fd, data, size / 2, at),
       at, int, const void *, size_t, off64_t)

#define ON_FD(name, word, parameters, arguments, at, ...)          \
    int name parameters {                                          \
        int is_skipped = skips_syncs && strcmp(word, "sync") == 0; \
        if (!is_skipped && goes_wrong()) return -1;                \
        int result = REAL(name, int, __VA_ARGS__) arguments;       \
        if (result == 0) trace_of(word, fd, at, "", 0);            \
        return result;                                             \
    }
ON_FD(fsync, "sync", (int fd), (fd), 0, int)
ON_FD(fdatasync, "sync", (int fd), (fd), 0, int)
ON_FD(ftruncate, "truncate", (int fd, off_t size), (fd, size), size, int, off_t)
ON_FD(ftruncate64, "truncate", (int fd, off64_t size), (fd, size), size, int, off64_t)

#define ON_PATH(name, parameters, arguments, target, ...)      \
    int name parameters {                                      \
        if (goes_wrong()) return -1;                           \
        int result = REAL(name, int, __VA_ARGS__) arguments;   \
        if (result == 0) trace(#name, path, target, 0, "", 0); \
        return result;                                         \
    }
ON_PATH(rename, (const char *path, const char *to), (path, to), to, const char *, const char *)
ON_PATH(unlink, (const char *path), (path), "", const char *)
ON_PATH(mkdir, (const char *path, mode_t mode), (path, mode), "", const char *, mode_t)

#define OPENS(name)                                                          \
    int name(const char *path, int flags, ...) {                             \
        va_list rest;                                                        \
        va_start(rest, flags);                                               \
        mode_t mode = flags & O_CREAT ? va_arg(rest, mode_t) : 0;            \
        va_end(rest);                                                        \
        int creates = (flags & O_CREAT) && access(path, F_OK) != 0;          \
        if (creates && goes_wrong()) return -1;                              \
        int fd = REAL(name, int, const char *, int, ...)(path, flags, mode); \
        if (creates && fd >= 0) trace("create", path, "", 0, "", 0);         \
        return fd;                                                           \
    }
OPENS(open)
OPENS(open64)

static long jumped_s;
void faults_jump(long seconds) { jumped_s = seconds; }
int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = REAL(clock_gettime, int, clockid_t, struct timespec *)(clock, now);
    if (clock == CLOCK_REALTIME) now->tv_sec += jumped_s;
    return result;
}
