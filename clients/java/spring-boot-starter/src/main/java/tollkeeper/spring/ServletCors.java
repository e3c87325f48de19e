package tollkeeper.spring;

import jakarta.servlet.Filter;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletOutputStream;
import jakarta.servlet.WriteListener;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import jakarta.servlet.http.HttpServletResponseWrapper;
import java.io.IOException;
import java.util.List;
import java.util.Optional;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.http.HttpHeaders;
import org.springframework.security.web.SecurityFilterChain;
import org.springframework.util.ClassUtils;
import org.springframework.util.function.SingletonSupplier;
import org.springframework.web.cors.CorsConfiguration;
import org.springframework.web.cors.CorsConfigurationSource;
import org.springframework.web.filter.CorsFilter;
import org.springframework.web.servlet.HandlerExecutionChain;
import org.springframework.web.servlet.HandlerMapping;
import org.springframework.web.util.ServletRequestPathUtils;

/**
 * Adds the application's CORS headers to a denial, which a browser would otherwise hide from the
 * caller. A denied request never reaches the code that adds them, so this class finds that code in
 * Spring Security's chain, among the filters, or in Spring MVC's handler mappings.
 */
final class ServletCors {
  private final List<Source> sources;

  ServletCors(ListableBeanFactory beans) {
    sources =
        List.of(
            isPresent("org.springframework.security.web.SecurityFilterChain")
                ? new SecurityChains(beans)
                : request -> Stream.empty(),
            new FilterBeans(beans),
            isPresent("org.springframework.web.servlet.HandlerMapping")
                ? new HandlerMappings(beans)
                : request -> Stream.empty());
  }

  void addHeaders(HttpServletRequest request, HttpServletResponse response) {
    if (request.getHeader(HttpHeaders.ORIGIN) == null) {
      return;
    }
    try {
      for (Source source : sources) {
        for (Filter filter : source.filters(request).toList()) {
          filter.doFilter(request, new HeadersOnly(response), (_, _) -> {});
        }
        if (response.containsHeader(HttpHeaders.ACCESS_CONTROL_ALLOW_ORIGIN)) {
          return;
        }
      }
    } catch (IOException | ServletException | RuntimeException e) {
      Log.warnOnce("a denial has no CORS headers, because of " + e.getClass().getName());
    }
  }

  private static boolean isPresent(String type) {
    return ClassUtils.isPresent(type, ServletCors.class.getClassLoader());
  }

  /** Looks the beans up at the first use, because they are created after the servlet filters. */
  private static <T> Supplier<List<T>> lazily(ListableBeanFactory beans, Class<T> type) {
    return SingletonSupplier.of(() -> beans.getBeanProvider(type).orderedStream().toList());
  }

  private interface Source {
    /** Returns the CORS filters that apply to a request. */
    Stream<? extends Filter> filters(HttpServletRequest request);
  }

  private static final class SecurityChains implements Source {
    private final Supplier<List<SecurityFilterChain>> chains;

    SecurityChains(ListableBeanFactory beans) {
      chains = lazily(beans, SecurityFilterChain.class);
    }

    @Override
    public Stream<Filter> filters(HttpServletRequest request) {
      return chains.get().stream()
          .filter(chain -> chain.matches(request))
          .limit(1)
          .flatMap(chain -> chain.getFilters().stream())
          .filter(CorsFilter.class::isInstance);
    }
  }

  private static final class FilterBeans implements Source {
    private final Supplier<List<CorsFilter>> filters;
    private final Supplier<? extends List<?>> registrations;

    FilterBeans(ListableBeanFactory beans) {
      filters = lazily(beans, CorsFilter.class);
      registrations = lazily(beans, FilterRegistrationBean.class);
    }

    @Override
    public Stream<Filter> filters(HttpServletRequest request) {
      Stream<Filter> registered =
          registrations.get().stream()
              .<FilterRegistrationBean<?>>map(bean -> (FilterRegistrationBean<?>) bean)
              .filter(FilterRegistrationBean::isEnabled)
              .map(FilterRegistrationBean::getFilter);
      return Stream.concat(registered.filter(CorsFilter.class::isInstance), filters.get().stream());
    }
  }

  /** The source for {@code @CrossOrigin} and {@code addCorsMappings}. */
  private static final class HandlerMappings implements Source {
    private final Supplier<List<HandlerMapping>> mappings;

    HandlerMappings(ListableBeanFactory beans) {
      mappings = lazily(beans, HandlerMapping.class);
    }

    @Override
    public Stream<CorsFilter> filters(HttpServletRequest request) {
      ServletRequestPathUtils.parseAndCache(request);
      return findHandler(request).stream()
          .flatMap(handler -> handler.getInterceptorList().stream())
          .filter(CorsConfigurationSource.class::isInstance)
          .map(
              source -> {
                CorsConfiguration configuration =
                    ((CorsConfigurationSource) source).getCorsConfiguration(request);
                return new CorsFilter(_ -> configuration);
              });
    }

    private Optional<HandlerExecutionChain> findHandler(HttpServletRequest request) {
      try {
        for (HandlerMapping mapping : mappings.get()) {
          HandlerExecutionChain handler = mapping.getHandler(request);
          if (handler != null) {
            return Optional.of(handler);
          }
        }
      } catch (Exception e) {
        // The response would have been an error such as 405, which has no CORS headers either.
      }
      return Optional.empty();
    }
  }

  /** A response that drops the 403 with which a CORS filter rejects an origin. */
  private static final class HeadersOnly extends HttpServletResponseWrapper {
    HeadersOnly(HttpServletResponse response) {
      super(response);
    }

    @Override
    public void setStatus(int status) {}

    @Override
    public void flushBuffer() {}

    @Override
    public ServletOutputStream getOutputStream() {
      return new ServletOutputStream() {
        @Override
        public void write(int value) {}

        @Override
        public boolean isReady() {
          return true;
        }

        @Override
        public void setWriteListener(WriteListener listener) {}
      };
    }
  }
}
