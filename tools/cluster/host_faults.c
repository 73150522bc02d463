/* An LD_PRELOAD library that gives one process a bad disk or a wrong clock, or redirects its
 * connections to a proxy (Linux, glibc).
 *
 * host_faults.py writes the settings to the file HOST_FAULTS_FILE. The library maps that file, so
 * a change applies at once, and a call without a fault costs only a read from memory.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

#define HUNG_POLL_US 10000

/* Declare `real` as the C library's own version of a function. */
#define REAL(name)                 \
    static __typeof__(name) *real; \
    if (!real) real = dlsym(RTLD_NEXT, #name)

struct settings {
    int64_t sync_us, disk_hung, disk_full, clock_offset_s;
};

static const struct settings healthy;
static const volatile struct settings *faults = &healthy;

/* A forked process calls this again to get a file of its own. */
__attribute__((constructor)) void host_faults_map_settings(void) {
    const char *path = getenv("HOST_FAULTS_FILE");
    if (!path) return;
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    void *mapped = fd < 0 ? MAP_FAILED : mmap(NULL, sizeof healthy, PROT_READ, MAP_SHARED, fd, 0);
    if (mapped == MAP_FAILED) { /* without its faults, a test would pass and prove nothing */
        perror(path);
        _exit(1);
    }
    close(fd);
    faults = mapped;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    REAL(clock_gettime);
    int result = real(clock, now);
    if (result == 0 && clock == CLOCK_REALTIME) now->tv_sec += faults->clock_offset_s;
    return result;
}

static int64_t monotonic_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000LL + now.tv_nsec / 1000;
}

/* The real sync counts towards the delay, so that a sync takes the same time on any fast disk. */
static int delayed_sync(int (*sync_file)(int), int fd) {
    while (faults->disk_hung) usleep(HUNG_POLL_US);
    if (!faults->sync_us) return sync_file(fd);
    int64_t end_us = monotonic_us() + faults->sync_us, left_us;
    if (sync_file(fd) != 0) return -1;
    while ((left_us = end_us - monotonic_us()) > 0) usleep(left_us);
    return 0;
}

int fsync(int fd) {
    REAL(fsync);
    return delayed_sync(real, fd);
}

int fdatasync(int fd) {
    REAL(fdatasync);
    return delayed_sync(real, fd);
}

/* A full disk still accepts writes to the space that a file already has. */
static int lacks_space(int fd, off64_t end) {
    struct stat64 file;
    return faults->disk_full && fstat64(fd, &file) == 0 && end > file.st_size;
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
    REAL(pwrite64);
    if (!lacks_space(fd, offset + size)) return real(fd, data, size, offset);
    errno = ENOSPC;
    return -1;
}

int posix_fallocate64(int fd, off64_t offset, off64_t size) {
    REAL(posix_fallocate64);
    return lacks_space(fd, offset + size) ? ENOSPC : real(fd, offset, size);
}

int statvfs64(const char *path, struct statvfs64 *usage) {
    REAL(statvfs64);
    int result = real(path, usage);
    if (result == 0 && faults->disk_full) usage->f_bfree = usage->f_bavail = 0;
    return result;
}

/* HOST_FAULTS_PORTS has an entry " PORT:PROXY_PORT" for each redirected port. */
int connect(int fd, const struct sockaddr *address, socklen_t size) {
    REAL(connect);
    const char *ports = getenv("HOST_FAULTS_PORTS");
    if (!ports || address->sa_family != AF_INET) return real(fd, address, size);
    struct sockaddr_in target = *(const struct sockaddr_in *)address;
    char prefix[sizeof " 65535:"];
    int length = snprintf(prefix, sizeof prefix, " %u:", ntohs(target.sin_port));
    const char *entry = strstr(ports, prefix);
    if (entry) target.sin_port = htons(atoi(entry + length));
    return real(fd, (const struct sockaddr *)&target, sizeof target);
}
