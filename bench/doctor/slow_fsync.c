/* Preloaded into a node: while $SLOW_FSYNC/<pid> exists, each fsync takes about as many microseconds longer. */
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void delay(void) {
    char path[4096];
    long delay_us = 0;
    snprintf(path, sizeof path, "%s/%d", getenv("SLOW_FSYNC"), (int)getpid());
    FILE *file = fopen(path, "re");
    if (file == NULL) return;
    if (fscanf(file, "%ld", &delay_us) == 1) usleep(delay_us * (0.3 + 1.4 * drand48()));
    fclose(file);
}

int fsync(int fd) { delay(); return syscall(SYS_fsync, fd); }
int fdatasync(int fd) { delay(); return syscall(SYS_fdatasync, fd); }
