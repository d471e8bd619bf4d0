/* The client and the server with which bench.network compares network paths ("ways"). One client
 * measures all paths in short turns, so other programs on the machine affect all paths alike. The
 * client and the server each have their own processor.
 *
 *   ways serve PORT SINK NETNS...     Listen in each of these network namespaces. Answer requests
 *                                     at PORT with one byte. At SINK, only read the data.
 *   ways KIND ROUNDS MS PIDS WAY...   Measure each WAY (NETNS,ADDRESS,PORT) in ROUNDS turns of MS
 *                                     milliseconds. Print two lines for each WAY, with one value
 *                                     for each round: the rate per second, and the rate per second
 *                                     of CPU time. The CPU time is that of the client and of the
 *                                     processes PIDS (separated by commas). KIND is one of:
 *     rate    connections: connect, send one byte, receive one byte, close; 16 at a time
 *     turn    round trips of one byte on one connection
 *     pour    bytes that the server has acknowledged on one connection
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/sockios.h>
#include <netinet/tcp.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

enum { EVENTS = 64, PARALLEL = 16, BLOCK = 128 << 10, SINK = 1 << 30 };

struct way {
    int netns, stream; /* descriptors */
    struct sockaddr_in target;
    double *found, *thrift; /* rates per second, and per second of CPU time, by round */
};

static char block[BLOCK];
static clockid_t clocks[8] = {CLOCK_PROCESS_CPUTIME_ID};
static int clock_count = 1;

static void must(int good, const char *what)
{
    if (!good) {
        perror(what);
        exit(1);
    }
}

static double read_clock(clockid_t clock)
{
    struct timespec time;
    must(clock_gettime(clock, &time) == 0, "clock_gettime");
    return time.tv_sec + time.tv_nsec / 1e9;
}

static double now(void)
{
    return read_clock(CLOCK_MONOTONIC);
}

static double spent(void)
{
    double sum = 0;
    for (int place = 0; place < clock_count; place++)
        sum += read_clock(clocks[place]);
    return sum;
}

static void know(char *pids)
{
    while (pids && clock_count < 8)
        must(clock_getcpuclockid(atoi(strsep(&pids, ",")), &clocks[clock_count++]) == 0, "PIDS");
}

/* Let this process run only on the first processor that it may use, or with `last` on the last. */
static void settle(int last)
{
    cpu_set_t allowed, own;
    int chosen = -1;
    must(sched_getaffinity(0, sizeof allowed, &allowed) == 0, "sched_getaffinity");
    for (int cpu = 0; cpu < CPU_SETSIZE && (last || chosen < 0); cpu++)
        if (CPU_ISSET(cpu, &allowed))
            chosen = cpu;
    CPU_ZERO(&own);
    CPU_SET(chosen, &own);
    must(sched_setaffinity(0, sizeof own, &own) == 0, "sched_setaffinity");
}

static int enter(const char *path)
{
    int netns = open(path, O_RDONLY | O_CLOEXEC);
    must(netns >= 0 && setns(netns, CLONE_NEWNET) == 0, path);
    return netns;
}

static void watch(int poll, int descriptor, int operation, unsigned events, unsigned more)
{
    struct epoll_event event = {.events = events, .data.u64 = (unsigned)descriptor | more};
    must(epoll_ctl(poll, operation, descriptor, &event) == 0, "epoll_ctl");
}

static int open_socket(int flags)
{
    int descriptor = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC | flags, 0), one = 1;
    /* Close without TIME_WAIT. Otherwise, the ports would run out within seconds. */
    struct linger none = {.l_onoff = 1, .l_linger = 0};
    must(descriptor >= 0, "socket");
    setsockopt(descriptor, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
    setsockopt(descriptor, SOL_SOCKET, SO_LINGER, &none, sizeof none);
    /* Other congestion controls send in phases that are longer than a turn. */
    setsockopt(descriptor, IPPROTO_TCP, TCP_CONGESTION, "reno", 4);
    return descriptor;
}

/* The server */

static void listen_at(int poll, int port, unsigned sink)
{
    struct sockaddr_in any = {.sin_family = AF_INET, .sin_port = htons(port)};
    int listener = open_socket(SOCK_NONBLOCK), one = 1;
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &one, sizeof one);
    must(bind(listener, (struct sockaddr *)&any, sizeof any) == 0, "bind");
    must(listen(listener, 4096) == 0, "listen");
    watch(poll, listener, EPOLL_CTL_ADD, EPOLLIN, sink);
}

static void serve(int poll, int listeners)
{
    struct epoll_event events[EVENTS];
    for (;;) {
        int found = epoll_wait(poll, events, EVENTS, -1);
        for (int place = 0; place < found; place++) {
            unsigned sink = events[place].data.u64 & SINK;
            int descriptor = events[place].data.u64 & ~SINK;
            if (descriptor <= listeners) {
                int fresh = accept4(descriptor, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC);
                if (fresh >= 0)
                    watch(poll, fresh, EPOLL_CTL_ADD, EPOLLIN, sink);
            } else if (read(descriptor, block, BLOCK) <= 0 || (!sink && write(descriptor, block, 1) != 1)) {
                close(descriptor);
            }
        }
    }
}

/* The client: `rate`, `turn` and `pour` return the number of connections, round trips or bytes.
 * They begin nothing new after `end`, but wait until everything that has begun is complete. */

static long failed;

static void connect_one(int poll, const struct way *way)
{
    int descriptor = open_socket(SOCK_NONBLOCK);
    int done = connect(descriptor, (const struct sockaddr *)&way->target, sizeof way->target);
    must(done == 0 || errno == EINPROGRESS, "connect");
    watch(poll, descriptor, EPOLL_CTL_ADD, EPOLLOUT, 0);
}

static long rate(int poll, struct way *way, double end)
{
    struct epoll_event events[EVENTS];
    int open = PARALLEL;
    long taken = 0;
    for (int count = 0; count < PARALLEL; count++)
        connect_one(poll, way);
    while (open) {
        int found = epoll_wait(poll, events, EVENTS, -1);
        for (int place = 0; place < found; place++) {
            int descriptor = events[place].data.u64;
            if (events[place].events == EPOLLOUT && write(descriptor, block, 1) == 1) {
                watch(poll, descriptor, EPOLL_CTL_MOD, EPOLLIN, 0);
                continue;
            }
            if (events[place].events == EPOLLIN && read(descriptor, block, 1) == 1)
                taken++;
            else
                failed++;
            close(descriptor);
            if (now() < end)
                connect_one(poll, way);
            else
                open--;
        }
    }
    return taken;
}

static long turn(int poll, struct way *way, double end)
{
    long taken = 0;
    (void)poll;
    for (; now() < end; taken++)
        must(write(way->stream, block, 1) == 1 && read(way->stream, block, 1) == 1, "turn");
    return taken;
}

static long pour(int poll, struct way *way, double end)
{
    long taken = 0;
    int waiting = 1;
    (void)poll;
    while (now() < end) {
        ssize_t size = write(way->stream, block, BLOCK);
        must(size > 0, "write");
        taken += size;
    }
    while (waiting)
        must(ioctl(way->stream, SIOCOUTQ, &waiting) == 0, "SIOCOUTQ");
    return taken;
}

static struct way parse(char *text, int stays)
{
    struct way way = {.target = {.sin_family = AF_INET}};
    way.netns = enter(strsep(&text, ","));
    must(text && inet_pton(AF_INET, strsep(&text, ","), &way.target.sin_addr) == 1, "address");
    way.target.sin_port = htons(atoi(text));
    if (stays) {
        way.stream = open_socket(0);
        must(connect(way.stream, (struct sockaddr *)&way.target, sizeof way.target) == 0, "connect");
    }
    return way;
}

static void take_turns(int poll, struct way *all, int ways, int rounds, double span,
                       long (*measure)(int, struct way *, double))
{
    for (int round = -1; round < rounds; round++) { /* round -1 only warms up */
        for (int step = 0; step < ways; step++) {
            struct way *way = &all[round % 2 ? ways - 1 - step : step];
            must(setns(way->netns, CLONE_NEWNET) == 0, "setns");
            double begin = now(), before = spent();
            long taken = measure(poll, way, begin + span);
            if (round >= 0) {
                way->found[round] = taken / (now() - begin);
                way->thrift[round] = taken / (spent() - before);
            }
        }
    }
}

static void show(const double *figures, int count)
{
    for (int place = 0; place < count; place++)
        printf("%.1f ", figures[place]);
    printf("\n");
}

int main(int count, char **words)
{
    int poll = epoll_create1(EPOLL_CLOEXEC);
    if (count >= 5 && !strcmp(words[1], "serve")) {
        settle(1);
        for (int place = 4; place < count; place++) {
            close(enter(words[place]));
            listen_at(poll, atoi(words[2]), 0);
            listen_at(poll, atoi(words[3]), SINK);
        }
        printf("ready\n");
        fflush(stdout);
        serve(poll, poll + 2 * (count - 4));
    }
    if (count < 6) {
        fprintf(stderr, "usage: see the source\n");
        return 2;
    }
    int rounds = atoi(words[2]), ways = count - 5;
    struct way *all = calloc(ways, sizeof *all);
    settle(0);
    know(words[4]);
    for (int place = 0; place < ways; place++) {
        all[place] = parse(words[5 + place], *words[1] != 'r');
        all[place].found = calloc(rounds, sizeof(double));
        all[place].thrift = calloc(rounds, sizeof(double));
    }
    take_turns(poll, all, ways, rounds, atof(words[3]) / 1000,
               *words[1] == 'r' ? rate : *words[1] == 't' ? turn : pour);
    for (int place = 0; place < ways; place++) {
        show(all[place].found, rounds);
        show(all[place].thrift, rounds);
    }
    if (failed)
        fprintf(stderr, "%ld connections failed\n", failed);
    return failed != 0;
}
