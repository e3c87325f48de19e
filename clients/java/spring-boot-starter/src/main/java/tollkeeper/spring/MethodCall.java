package tollkeeper.spring;

import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.interceptor.ExposeInvocationInterceptor;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.http.ResponseEntity;
import org.springframework.util.ClassUtils;
import org.springframework.web.ErrorResponse;
import org.springframework.web.bind.annotation.ResponseStatus;
import tollkeeper.Admission;
import tollkeeper.HttpLimiter;
import tollkeeper.Request;

/**
 * One call of a {@link RateLimited} method. The call is reported and released before its caller
 * sees the result, so that the caller's next call finds the permit free.
 */
record MethodCall(
    String name, HttpLimiter limiter, Request request, ProxyMethodInvocation invocation) {
  /** The status of a cancelled call. The filters use the same number for a caller that left. */
  static final int CANCELLED = 499;

  private static final boolean HAS_WEB =
      ClassUtils.isPresent(
          "org.springframework.web.ErrorResponse", MethodCall.class.getClassLoader());

  Object blocking() throws Throwable {
    Admission admission = limiter.admit(request);
    Object result = proceed(admission);
    if (result instanceof CompletionStage<?> stage) {
      // The declared type is a supertype, such as Future, or a subclass.
      stage.whenComplete((value, error) -> finish(admission, statusOf(value, error)));
    } else {
      finish(admission, statusOf(result, null));
    }
    return result;
  }

  /**
   * Calls a method that returns a future. If the thread may block, the method runs on that thread,
   * and so keeps its security context and transaction.
   */
  CompletableFuture<Object> asFuture(boolean mayBlock) {
    CompletableFuture<Admission> admitted =
        mayBlock
            ? CompletableFuture.completedFuture(limiter.admit(request))
            : limiter.admitAsync(request);
    CompletableFuture<Object> result = new CompletableFuture<>();
    admitted.whenComplete(
        (admission, failure) -> {
          if (failure != null) {
            result.completeExceptionally(failure);
          } else if (result.isDone()) {
            finish(admission, CANCELLED);
          } else {
            complete(result, admission);
          }
        });
    return result;
  }

  /** Throws the denial or calls the method. If the method throws, finishes the admission. */
  Object proceed(Admission admission) throws Throwable {
    if (!admission.allowed()) {
      throw new RateLimitException(name, admission);
    }
    try {
      // A reactive call proceeds at each subscription, on any thread. AspectJ advice then needs the
      // invocation to be exposed again.
      return ExposeInvocationInterceptor.INSTANCE.invoke(invocation.invocableClone());
    } catch (Throwable e) {
      finish(admission, statusOf(null, e));
      throw e;
    }
  }

  /** Reports the status and releases the permit. Only the first status counts. */
  static void finish(Admission admission, int status) {
    if (admission.allowed()) {
      admission.report(status);
    }
    admission.close();
  }

  /** Returns the status to report for a result, or for an error that is not null. */
  static int statusOf(Object value, Throwable error) {
    Throwable cause = error instanceof CompletionException ? error.getCause() : error;
    if (cause instanceof CancellationException) {
      return CANCELLED;
    }
    if (cause instanceof RateLimitException nested) {
      return nested.reply().status();
    }
    int fallback = error == null ? 200 : 500;
    return HAS_WEB ? Web.declaredStatus(error == null ? value : cause, fallback) : fallback;
  }

  private void complete(CompletableFuture<Object> result, Admission admission) {
    CompletionStage<?> stage;
    try {
      Object returned = proceed(admission);
      stage =
          returned == null
              ? CompletableFuture.completedFuture(null)
              : (CompletionStage<?>) returned;
    } catch (Throwable e) {
      result.completeExceptionally(e);
      return;
    }
    stage.whenComplete(
        (value, error) -> {
          finish(admission, statusOf(value, error));
          if (error == null) {
            result.complete(value);
          } else {
            result.completeExceptionally(error);
          }
        });
    result.whenComplete(
        (value, error) -> {
          if (result.isCancelled() && stage instanceof Future<?> running) {
            running.cancel(true);
          }
        });
  }

  /** The code that is loaded only if spring-web is present. */
  private static final class Web {
    static int declaredStatus(Object outcome, int fallback) {
      return switch (outcome) {
        case ResponseEntity<?> entity -> entity.getStatusCode().value();
        case ErrorResponse known -> known.getStatusCode().value();
        case Throwable error -> {
          ResponseStatus declared =
              AnnotatedElementUtils.findMergedAnnotation(error.getClass(), ResponseStatus.class);
          yield declared == null ? fallback : declared.code().value();
        }
        case null, default -> fallback;
      };
    }
  }
}
