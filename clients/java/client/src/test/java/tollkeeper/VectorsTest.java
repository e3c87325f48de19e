package tollkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static tollkeeper.Protocol.CHECK;
import static tollkeeper.Protocol.DEADLINE;
import static tollkeeper.Protocol.NUMBERS;
import static tollkeeper.Protocol.REQUEST_ID;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import tollkeeper.Reply.Header;
import tollkeeper.TollkeeperException.Kind;

/** Compares the codec with the golden frames in protocol/vectors. */
class VectorsTest {
  private static final Path VECTORS = Path.of(System.getProperty("tollkeeper.vectors"));
  private static final String PERMIT = "0100000000000001c4e1f26ba8d0937a";
  private static final String RESERVATION = "2a000000000000005d1c07e9b3f8a641";
  private static final List<String> TOKENS = List.of("tokens");
  private static final Map<String, String> TEAM = Map.of("team", "t1");
  private static final Values IMAGE =
      new Values(Map.of("method", "POST", "path", "/v1/images", "team", "t1", "unread", "x"));
  private static final Handle MEDIA = Responses.handle(frame("valid/prepare_answer"));
  private static final Handle LLM =
      new Handle(
          3,
          MEDIA.layout(),
          7,
          true,
          false,
          429,
          MEDIA.slots(),
          List.of("requests", "tokens"),
          MEDIA.limits(),
          MEDIA.headers(),
          MEDIA.staticHeaders());

  @Test
  void checksEqualTheVectors() {
    Requests.Encoder check = Requests.check(CHECK, 0, IMAGE, Map.of());
    int once = DEADLINE | REQUEST_ID;
    assertFrame("check", encode(check, MEDIA, 0, 0));
    assertFrame("check_once", encode(check, MEDIA, once, 12));
    assertFrame("check_may_forget_id", encode(check, MEDIA, once | Protocol.MAY_FORGET_ID, 12));
    assertFrame("check_last_try", encode(check, MEDIA, once | Protocol.LAST_TRY, 12));
    assertFrame("check_can_wait", encode(check, MEDIA, Protocol.CAN_WAIT, 0));
    assertFrame("check_no_forward", encode(check, MEDIA, Protocol.NO_FORWARD, 0));
    Values sparse = new Values(Map.of("path", ""));
    assertFrame("check_sparse", encode(Requests.check(CHECK, 0, sparse, Map.of()), MEDIA, 0, 0));
    Map<String, Long> five = Map.of("requests", 5L);
    var full =
        Requests.check(CHECK, NUMBERS | Protocol.RENDERED, IMAGE.with("request_id", "req_1"), five);
    assertFrame("check_full", encode(full, MEDIA, DEADLINE, 0));
    assertFrame(
        "peek", encode(Requests.check(Protocol.PEEK, NUMBERS, IMAGE, Map.of()), MEDIA, 0, 0));
    assertFrame("report", encode(Requests.check(Protocol.REPORT, 0, IMAGE, five), MEDIA, 0, 0));
    var inline = Requests.checkInline(0, new Bucket(60, Duration.ofMinutes(1), 120), "team=t1", 1);
    assertFrame("check_inline_once", encode(inline, Handle.INLINE, REQUEST_ID, 13));
  }

  @Test
  void otherRequestsEqualTheVectors() {
    assertFrame("hello_retries", Requests.hello("myproxy/1.4", ""));
    assertFrame("prepare_api", Requests.prepare("media"));
    assertFrame("prepare_class", Requests.prepare("media/images_post"));
    assertFrame("session", Requests.session());
    assertFrame("release", Requests.release(PERMIT));
    assertFrame("renew", Requests.renew(PERMIT));
    assertFrame("set_once", encode(Requests.set(IMAGE, 5, null), MEDIA, REQUEST_ID, 9));
    Decision charged = new Decision(null, verdict("answer_terse_allow"));
    Adjustment refund = Adjustment.refund(1000, charged).limit("images_post").build();
    assertFrame(
        "adjust_charged_at",
        encode(Requests.adjust(new Values(TEAM), refund), MEDIA, REQUEST_ID, 14));

    Request request = new Request(TEAM, Map.of("tokens", 4000L), false);
    ReserveOptions minute = ReserveOptions.DEFAULT.withLease(Duration.ofMinutes(1));
    assertFrame("reserve", encode(Requests.reserve(0, request, ReserveOptions.DEFAULT), LLM, 0, 0));
    var partial = Requests.reserve(0, request, minute.withAtLeast("tokens", 500));
    assertFrame("reserve_full", encode(partial, LLM, DEADLINE | REQUEST_ID, 14));
    assertFrame(
        "prolong",
        Requests.prolong(
            RESERVATION, TOKENS, Map.of("tokens", 6000L), minute.withAtLeast("tokens", 5000)));
    assertFrame("settle", Requests.settle(RESERVATION, TOKENS, Map.of("tokens", 1234L)));
    assertFrame("cancel", Requests.cancel(RESERVATION));
  }

  @Test
  void requestsThatWouldBeProtocolErrorsAreNotEncoded() {
    Request plain = Request.of(TEAM);
    ReserveOptions options = ReserveOptions.DEFAULT;
    for (Requests.Encoder encoder :
        List.of(
            Requests.check(CHECK, 0, IMAGE, Map.of("tokens", Protocol.COST_MAX + 1)),
            Requests.check(CHECK, 0, IMAGE, Map.of("tokens", -1L)),
            Requests.check(CHECK, 0, IMAGE.with("team", "é".repeat(513)), Map.of()),
            Requests.reserve(0, plain, options.withLease(Duration.ofHours(13))),
            Requests.reserve(0, plain, options.withLease(Duration.ofNanos(1))),
            Requests.reserve(0, plain, options.withAtLeast("tokens", -1)),
            Requests.set(IMAGE, 0, "nowhere"),
            Requests.checkInline(0, new Bucket(1, Duration.ofDays(1), 1), "k".repeat(513), 1))) {
      var failure = assertThrows(TollkeeperException.class, () -> encode(encoder, LLM, 0, 0));
      assertEquals(Kind.INVALID_REQUEST, failure.kind());
    }
  }

  @Test
  void decisionsHaveTheValuesOfTheVectors() {
    Decision denial = new Decision(null, verdict("answer_full"));
    Duration second = Duration.ofSeconds(1);
    assertFalse(denial.allowed());
    assertEquals(Optional.of("images_post"), denial.binding());
    assertEquals(List.of(second, Duration.ZERO), List.of(denial.retryAfter(), denial.delay()));
    assertEquals(Map.of("images_post", new LimitState(false, 120, 0, second)), denial.limits());
    List<Header> headers =
        List.of(
            new Header("X-RateLimit-Limit", "120"),
            new Header("Retry-After", "1"),
            new Header("Content-Type", "application/json"));
    assertEquals(
        new Reply(429, headers, "{\"error\":\"too many\"}".getBytes(UTF_8)), denial.reply());

    assertEquals(Duration.ofMillis(250), new Decision(null, verdict("answer_delayed")).delay());
    assertEquals(Long.MAX_VALUE, verdict("answer_numbers").limits().get("read").remaining());
    assertTrue(verdict("answer_never").summary().never());
    assertTrue(verdict("answer_failed_open").summary().has(Protocol.FAILED_OPEN));
    assertTrue(verdict("answer_local_deny").summary().isLocal());
    assertTrue(verdict("answer_from_memory").summary().isFromQuotaShare());
    assertEquals(
        new Responses.Lease(PERMIT, Duration.ofSeconds(30), Map.of()),
        verdict("answer_permit_full").lease());
    assertEquals(
        new Responses.Lease(
            RESERVATION, Duration.ofMinutes(10), Map.of("requests", 1L, "tokens", 4000L)),
        verdict("reserve_answer").lease());
  }

  @Test
  void otherResponsesHaveTheValuesOfTheVectors() {
    assertEquals(
        new Handle(
            3,
            0x1122334455667788L,
            7,
            true,
            false,
            429,
            List.of("method", "path", "team", "request_id"),
            List.of("requests"),
            List.of("images_post", "read"),
            List.of("X-RateLimit-Limit", "Retry-After"),
            List.of(new Header("Cache-Control", "no-store"))),
        MEDIA);
    Map.of(
            "hello_answer",
                new Responses.Greeting(2, "000102030405060708090a0b0c0d0e0f", false, 256),
            "session_answer", new Responses.SessionGrant(1582633024, 1024, Duration.ofHours(1)),
            "renew_answer", Duration.ofMinutes(2).toNanos(),
            "renew_answer_not_held", 0L,
            "prolong_answer",
                new Receipt(Receipt.State.OPEN, Duration.ofMinutes(1), Map.of("tokens", 5500L)),
            "settle_answer", new Receipt(Receipt.State.CLOSED, Duration.ZERO, Map.of()),
            "cancel_answer_unknown", new Receipt(Receipt.State.UNKNOWN, Duration.ZERO, Map.of()))
        .forEach((name, expected) -> assertEquals(expected, decode(frame("valid/" + name)), name));
    Map.of(
            "attribute", Kind.INVALID_REQUEST,
            "version", Kind.CONFIGURATION,
            "overloaded", Kind.UNAVAILABLE,
            "not_leader", Kind.UNAVAILABLE)
        .forEach(
            (name, kind) ->
                assertEquals(kind, Responses.error(frame("valid/error_" + name)).kind()));
  }

  @Test
  void eachResponseMayGrowButNotShrink() throws IOException {
    List<String> names = names("valid", "(?!batch|ping)(.*answer.*|error_.*)");
    assertTrue(names.size() > 40, names.toString());
    for (String name : names) {
      Frame frame = frame(name);
      assertEquals(decode(frame), decode(resize(frame, frame.body().length + 3)), name);
      for (int length = 0; length < frame.body().length; length++) {
        Frame truncated = resize(frame, length);
        assertMalformed(name, () -> decode(truncated));
        Frame damaged = resize(frame, frame.body().length);
        damaged.body()[length] ^= (byte) 0xFF;
        try {
          decode(damaged);
        } catch (TollkeeperException e) {
          assertEquals(Kind.UNAVAILABLE, e.kind(), name);
        }
      }
    }
  }

  @Test
  void invalidResponsesAreMalformed() throws IOException {
    List<String> names = names("invalid", "answer_.*|length_zero|length_four_gib");
    assertTrue(names.size() >= 8, names.toString());
    names.forEach(name -> assertMalformed(name, () -> decode(frame(name))));
  }

  private static Object decode(Frame frame) {
    return switch (frame.op() ^ Protocol.RESPONSE) {
      case Protocol.HELLO -> Responses.greeting(frame);
      case Protocol.PREPARE -> Responses.handle(frame);
      case Protocol.SESSION -> Responses.session(frame);
      case CHECK, Protocol.CHECK_INLINE, Protocol.PEEK, Protocol.RESERVE ->
          Responses.verdict(frame, LLM);
      case Protocol.REPORT, Protocol.SET, Protocol.ADJUST -> Responses.counters(frame);
      case Protocol.RELEASE, Protocol.RENEW -> Responses.permitAmount(frame);
      case Protocol.PROLONG, Protocol.SETTLE, Protocol.CANCEL -> Responses.receipt(frame, TOKENS);
      default -> Responses.error(frame).getMessage();
    };
  }

  private static void assertMalformed(String name, Runnable decoding) {
    var failure = assertThrows(TollkeeperException.class, decoding::run, name);
    assertEquals("the response is malformed", failure.getMessage(), name);
  }

  private static void assertFrame(String name, Frame frame) {
    byte[] expected = bytes("valid/" + name);
    ByteBuffer actual = ByteBuffer.allocate(frame.length());
    frame.write(actual, Frame.read(ByteBuffer.wrap(expected)).callId());
    assertEquals(
        HexFormat.of().formatHex(expected), HexFormat.of().formatHex(actual.array()), name);
  }

  private static Frame encode(Requests.Encoder encoder, Handle handle, int flags, long sequence) {
    return encoder.encode(handle, new Requests.Envelope(flags, 50_000_000, 1582633024, sequence));
  }

  private static Responses.Verdict verdict(String name) {
    return Responses.verdict(frame("valid/" + name), LLM);
  }

  private static Frame resize(Frame frame, int length) {
    return new Frame(frame.op(), frame.flags(), Arrays.copyOf(frame.body(), length));
  }

  private static Frame frame(String name) {
    return Frame.read(ByteBuffer.wrap(bytes(name))).frame();
  }

  private static byte[] bytes(String name) {
    try {
      String text = Files.readString(VECTORS.resolve(name + ".hex"));
      return HexFormat.of().parseHex(text.replaceAll("#.*|\\s", ""));
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  private static List<String> names(String directory, String pattern) throws IOException {
    try (Stream<Path> files = Files.list(VECTORS.resolve(directory))) {
      return files
          .map(file -> file.getFileName().toString().replace(".hex", ""))
          .filter(name -> name.matches(pattern))
          .map(name -> directory + "/" + name)
          .toList();
    }
  }
}
