// An LD_PRELOAD library that simulates a faulty disk for the regular files below $DISK_ROOT. 64-bit Linux only.
//
// It is controlled through files in the directory $DISK_CONTROL:
//
//   full   While it exists, calls that would grow a file fail with ENOSPC. Each failure appends a byte to it.
//   hang   While it exists, syncs do not return.
//   trace  If it exists at startup, writes, truncations, syncs, `202` responses and `POST` requests are appended
//          to it, in the order in which they take effect. trace.rs reads it.
//   cut    "COUNT [NAME]": kills the process after COUNT more records. With NAME, counting begins when the start of
//          that file is overwritten.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define FILES_MAX 4096
// Syncs take this long even on tmpfs, so that other threads run while one is in progress.
#define SYNC_MICROS 2000
#define CURRENT_OFFSET (-1)
#define ACCEPTED "HTTP/1.1 202"
#define POST "POST /"

enum kind { INITIAL, WRITE, TRUNCATE, SYNC, RESPONSE, REQUEST };

struct file {
    struct stat stat;
    char link[32];
    char path[PATH_MAX];
};

static char root[PATH_MAX], full_path[PATH_MAX], hang_path[PATH_MAX], cut_path[PATH_MAX];
static int trace = -1;

// Protects the following state, and makes a call and its record atomic.
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static uint64_t records;
static ino_t inodes[FILES_MAX];
static size_t inode_count;
static long cut_count = -1;
static char cut_name[256];

__attribute__((constructor)) static void initialize(void) {
    const char *control = getenv("DISK_CONTROL");
    char trace_path[PATH_MAX];
    if (!control) return;
    snprintf(root, PATH_MAX, "%s/", getenv("DISK_ROOT"));
    snprintf(full_path, PATH_MAX, "%s/full", control);
    snprintf(hang_path, PATH_MAX, "%s/hang", control);
    snprintf(cut_path, PATH_MAX, "%s/cut", control);
    snprintf(trace_path, PATH_MAX, "%s/trace", control);
    trace = open(trace_path, O_WRONLY | O_CLOEXEC);
}

static bool is_on_disk(int fd, struct file *file) {
    if (!root[0] || fstat(fd, &file->stat) != 0 || !S_ISREG(file->stat.st_mode)) return false;
    snprintf(file->link, sizeof file->link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(file->link, file->path, PATH_MAX - 1);
    if (length < 0) return false;
    file->path[length] = 0;
    return strncmp(file->path, root, strlen(root)) == 0;
}

// Returns true and sets errno if the disk is full and the file is shorter than `end`.
static bool lacks_space(const struct file *file, off_t end) {
    int flag = end > file->stat.st_size ? open(full_path, O_WRONLY | O_APPEND | O_CLOEXEC) : -1;
    if (flag < 0) return false;
    syscall(SYS_write, flag, "x", 1);
    close(flag);
    errno = ENOSPC;
    return true;
}

static ssize_t total_length(const struct iovec *parts, int count) {
    ssize_t length = 0;
    for (int i = 0; i < count; i++) length += parts[i].iov_len;
    return length;
}

// A trace with gaps would prove nothing.
static void require(bool condition) {
    if (condition) return;
    perror("disk shim: recording failed");
    abort();
}

static void write_header(enum kind kind, ino_t inode, uint64_t position, uint64_t length) {
    uint64_t header[] = {kind, inode, position, length};
    require(syscall(SYS_write, trace, header, sizeof header) == sizeof header);
    records++;
}

// Takes the mutex, and records the contents of a file that has not been seen before.
static void begin(const struct file *file) {
    pthread_mutex_lock(&mutex);
    for (size_t i = 0; i < inode_count; i++) {
        if (inodes[i] == file->stat.st_ino) return;
    }
    require(inode_count < FILES_MAX);
    inodes[inode_count++] = file->stat.st_ino;
    // Never closed: that would release SQLite's locks, and let the inode number be reused.
    int source = open(file->link, O_RDONLY | O_CLOEXEC);
    write_header(INITIAL, file->stat.st_ino, 0, file->stat.st_size);
    require(sendfile(trace, source, NULL, file->stat.st_size) == file->stat.st_size);
}

// Appends a record, cuts the power if that is due, and releases the mutex.
static void finish(enum kind kind, ino_t inode, uint64_t position, const struct iovec *parts, int count) {
    ssize_t length = total_length(parts, count);
    write_header(kind, inode, position, length);
    require(syscall(SYS_writev, trace, parts, count) == length);
    FILE *cut = cut_count < 0 ? fopen(cut_path, "re") : NULL;
    if (cut) {
        require(fscanf(cut, "%ld %255s", &cut_count, cut_name) >= 1);
        fclose(cut);
    }
    if (cut_count >= 0 && !cut_name[0] && cut_count-- == 0) raise(SIGKILL);
    pthread_mutex_unlock(&mutex);
}

static ssize_t raw_write(int fd, const struct iovec *parts, int count, off_t offset) {
    if (offset == CURRENT_OFFSET) return syscall(SYS_writev, fd, parts, count);
    return syscall(SYS_pwritev, fd, parts, count, offset, 0L);
}

static bool starts_with(const struct iovec *part, const char *prefix) {
    return part->iov_len >= strlen(prefix) && memcmp(part->iov_base, prefix, strlen(prefix)) == 0;
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t offset) {
    struct file file;
    if (!is_on_disk(fd, &file)) {
        if (trace >= 0 && count > 0 && (starts_with(parts, ACCEPTED) || starts_with(parts, POST))) {
            pthread_mutex_lock(&mutex);
            finish(starts_with(parts, POST) ? REQUEST : RESPONSE, 0, 0, parts, count);
        }
        return raw_write(fd, parts, count, offset);
    }
    ssize_t length = total_length(parts, count);
    off_t start = offset == CURRENT_OFFSET ? lseek(fd, 0, SEEK_CUR) : offset;
    if (fcntl(fd, F_GETFL) & O_APPEND) start = file.stat.st_size;
    if (lacks_space(&file, start + length)) return -1;
    if (trace < 0) return raw_write(fd, parts, count, offset);
    begin(&file);
    require(raw_write(fd, parts, count, offset) == length);
    if (start == 0 && file.stat.st_size > 0 && strcmp(basename(file.path), cut_name) == 0) cut_name[0] = 0;
    finish(WRITE, file.stat.st_ino, start, parts, count);
    return length;
}

ssize_t pwrite(int fd, const void *data, size_t length, off_t offset) {
    return pwritev(fd, &(struct iovec){(void *)data, length}, 1, offset);
}

ssize_t writev(int fd, const struct iovec *parts, int count) { return pwritev(fd, parts, count, CURRENT_OFFSET); }

ssize_t write(int fd, const void *data, size_t length) { return pwrite(fd, data, length, CURRENT_OFFSET); }

int ftruncate(int fd, off_t length) {
    struct file file;
    bool on_disk = is_on_disk(fd, &file);
    if (on_disk && lacks_space(&file, length)) return -1;
    if (!on_disk || trace < 0) return syscall(SYS_ftruncate, fd, length);
    begin(&file);
    require(syscall(SYS_ftruncate, fd, length) == 0);
    finish(TRUNCATE, file.stat.st_ino, length, NULL, 0);
    return 0;
}

int fallocate(int fd, int mode, off_t offset, off_t length) {
    struct file file;
    if (is_on_disk(fd, &file) && lacks_space(&file, offset + length)) return -1;
    return syscall(SYS_fallocate, fd, mode, offset, length);
}

int posix_fallocate(int fd, off_t offset, off_t length) { return fallocate(fd, 0, offset, length) == 0 ? 0 : errno; }

// A sync covers only the writes that preceded its start, and takes effect only at its end.
int fsync(int fd) {
    struct file file;
    if (!is_on_disk(fd, &file)) return syscall(SYS_fsync, fd);
    while (access(hang_path, F_OK) == 0) usleep(SYNC_MICROS);
    if (trace < 0) return syscall(SYS_fsync, fd);
    begin(&file);
    uint64_t covered = records;
    pthread_mutex_unlock(&mutex);
    usleep(SYNC_MICROS);
    pthread_mutex_lock(&mutex);
    finish(SYNC, file.stat.st_ino, covered, NULL, 0);
    return 0;
}

#define ALIAS(name, target) extern __typeof__(name) name __attribute__((alias(#target)))
ALIAS(fallocate64, fallocate);
ALIAS(fdatasync, fsync);
ALIAS(ftruncate64, ftruncate);
ALIAS(posix_fallocate64, posix_fallocate);
ALIAS(pwrite64, pwrite);
ALIAS(pwritev64, pwritev);
