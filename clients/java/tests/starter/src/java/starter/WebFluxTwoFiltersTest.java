package starter;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import reactor.core.Disposable;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import tollkeeper.spring.RateLimitException;

@SpringBootTest(
    classes = WebFluxApplication.class,
    webEnvironment = SpringBootTest.WebEnvironment.RANDOM_PORT)
class WebFluxTwoFiltersTest extends TwoFiltersTest {
  @Autowired WebFluxApplication.Jobs jobs;

  @Test
  void permitIsHeldFromSubscriptionUntilCancellation() {
    Flux<String> endless = jobs.many("held", Flux.just("first").concatWith(Flux.never()));
    Mono<String> other = jobs.one("held", () -> Mono.just("done"));
    assertThat(other.block()).isEqualTo("done");
    var started = new CompletableFuture<String>();
    Disposable running = endless.subscribe(started::complete);
    started.join();
    assertThatThrownBy(other::block).isInstanceOf(RateLimitException.class);
    running.dispose();
    assertThat(other.block()).isEqualTo("done");
  }

  @Test
  void permitIsFreeWhenTheResultArrives() {
    Mono<String> one = jobs.one("chained", () -> Mono.just("a"));
    Flux<String> many = jobs.many("chained", Flux.just("b", "c"));
    Mono<String> empty = jobs.one("chained", Mono::empty);
    assertThat(one.flatMapMany(a -> Flux.concat(many, empty, one)).collectList().block())
        .isEqualTo(List.of("b", "c", "a"));
  }

  @Test
  void eachRetryIsCheckedAndReported() {
    AtomicInteger calls = new AtomicInteger();
    Mono<String> failing =
        jobs.one(
            "retried",
            () -> {
              if (calls.incrementAndGet() == 1) {
                throw new IllegalStateException("thrown");
              }
              return Mono.error(new IllegalStateException("emitted"));
            });
    assertThatThrownBy(failing.retry(4)::block).hasMessageContaining("the limit failures");
    assertThat(calls).hasValue(2);
  }
}
