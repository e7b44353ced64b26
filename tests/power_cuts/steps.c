/* A preloaded library. After each sync or rename, it reports the step to the Unix socket STEP_SOCKET, and waits
   until the other end closes the connection. If nothing listens there, the process just continues. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

static int step(int result, const char *call, const char *path) {
    const char *name = getenv("STEP_SOCKET");
    if (!name) return result;
    int saved = errno, fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    strncpy(address.sun_path, name, sizeof address.sun_path - 1);
    if (!connect(fd, (struct sockaddr *)&address, sizeof address)) {
        char text[500];
        snprintf(text, sizeof text, "%s %s", call, path);
        send(fd, text, strlen(text), MSG_NOSIGNAL);
        while (read(fd, text, 1) < 0 && errno == EINTR) continue;
    }
    close(fd);
    errno = saved;
    return result;
}

static int sync_step(const char *call, int fd) {
    char link[40], path[400] = "";
    sprintf(link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) < 0) path[0] = 0;
    return step(((int (*)(int))dlsym(RTLD_NEXT, call))(fd), call, path);
}

int fsync(int fd) { return sync_step("fsync", fd); }

int fdatasync(int fd) { return sync_step("fdatasync", fd); }

int rename(const char *from, const char *to) {
    return step(((int (*)(const char *, const char *))dlsym(RTLD_NEXT, "rename"))(from, to), "rename", to);
}
